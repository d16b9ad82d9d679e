- name: Ask the control plane
  when: quorate_contact != ''
  delegate_to: "{{ quorate_contact or inventory_hostname }}"
  block:
    - name: List the nodes
      ansible.builtin.command: hactl node list --output json --timeout 60s
      register: quorate_listed
      changed_when: false
      check_mode: false

    - name: Check that this node has not lost its Raft store
      ansible.builtin.assert:
        that: >-
          inventory_hostname in quorate_configured or quorate_controllers is defined or quorate_node.name not in
          (quorate_listed.stdout | from_json).nodes | selectattr('id') | rejectattr('change') | map(attribute='name')
        fail_msg: >-
          {{ quorate_node.name }} is a controller, but its host has no configuration. If you have replaced the host,
          run `hactl node remove {{ quorate_node.name }} --force` on another node, and repeat the play.
        quiet: true

    # The node gets the shared secret over SSH, so only the ID is used, and not the join file.
    - name: Register a new controller
      vars:
        quorate_known: "{{ (quorate_listed.stdout | from_json).nodes | selectattr('id') | map(attribute='name') | list }}"
      ansible.builtin.shell: |
        dir=$(mktemp -d) && trap 'rm -r "$dir"' EXIT &&
        hactl node add {{ quorate_node.name | quote }} --address {{ (quorate_node.address ~ ':7400') | quote }} \
          --no-settings --out "$dir/join.toml" >&2 &&
        hactl node list --output json
      when:
        - quorate_node.name not in quorate_known and inventory_hostname not in quorate_joined
        - quorate_controller | default(quorate_node.witness or quorate_known | length < 3) | bool
      register: quorate_added
      changed_when: true

- name: Remember the controllers
  ansible.builtin.set_fact:
    quorate_controllers: >-
      {{ ((quorate_added.stdout | default(quorate_listed.stdout, true)) | from_json).nodes | selectattr('id') | list
         if quorate_contact else quorate_founders.controllers }}
