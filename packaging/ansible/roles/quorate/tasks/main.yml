- name: Install and configure Quorate
  # A failure on one node must not spread to the next.
  any_errors_fatal: true
  block:
    - name: Check the variables
      ansible.builtin.assert:
        that: item.ok
        fail_msg: "{{ item.error }}"
        quiet: true
      loop:
        - ok: "{{ quorate_package | length > 0 }}"
          error: quorate_package is not set. Set it to the .deb or .rpm from `make dist`.
        - ok: "{{ ansible_facts.os_family in ['Debian', 'RedHat'] }}"
          error: "{{ ansible_facts.distribution }} is not supported. Install the tarball there."
        - ok: "{{ quorate_inventory | selectattr('name', 'eq', quorate_node.name) | list | length == 1 }}"
          error: Several hosts have the node name {{ quorate_node.name }}. Set quorate_name for each.
      loop_control: {label: ""}

    - name: Find the state of the cluster
      ansible.builtin.import_tasks: discover.yml

    - name: Install PostgreSQL, and copy the package
      ansible.builtin.import_tasks: prerequisites.yml

    - name: Create the cluster, with all nodes at once
      ansible.builtin.include_tasks: node.yml
      when: quorate_contact == ''

    # New nodes get a second turn, because each must list the controllers that were added after it.
    - name: Update or add one node at a time
      ansible.builtin.include_tasks: turn.yml
      loop: "{{ quorate_first | default([]) + quorate_hosts }}"
      loop_control: {loop_var: quorate_current, index_var: quorate_turn}
      when: quorate_contact != ''

    - name: Apply the cluster configuration
      ansible.builtin.import_tasks: settings.yml
