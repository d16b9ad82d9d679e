# This asks every host of the group, so that a run with --limit cannot create a second cluster.
- name: Inspect the nodes # noqa: run-once[task]
  run_once: true
  check_mode: false
  block:
    - name: Find the configured and running nodes
      ansible.builtin.shell: |
        if [ -e {{ quorate_founders_file }} ]; then
          echo configured
          if systemctl --quiet is-active quorate; then
            echo running
            case $(hactl status --output json --timeout 3s) in *'"phase": "running"'*) echo joined ;; esac
          fi
          if [ -e {{ quorate_joined_file }} ]; then echo joined; fi
        elif [ -e /etc/quorate/hanode.toml ]; then
          echo "/etc/quorate/hanode.toml was not written by this role, which does not take over a node" >&2
          exit 1
        fi
      delegate_to: "{{ item }}"
      loop: "{{ quorate_hosts }}"
      register: quorate_states
      changed_when: false

    - name: Sort the nodes by state
      vars:
        quorate_results: "{{ quorate_states.results }}"
      ansible.builtin.set_fact:
        quorate_configured: "{{ quorate_results | selectattr('stdout') | map(attribute='item') | list }}"
        quorate_running: "{{ quorate_results | selectattr('stdout', 'search', 'running') | map(attribute='item') | list }}"
        quorate_joined: "{{ quorate_results | selectattr('stdout', 'search', 'joined') | map(attribute='item') | list }}"

    - name: Read the founding nodes and the shared secret
      ansible.builtin.slurp:
        src: "{{ item }}"
      delegate_to: "{{ (quorate_running + quorate_configured + quorate_hosts) | first }}"
      loop: ["{{ quorate_founders_file }}", /etc/quorate/secret]
      when: quorate_configured | length > 0
      register: quorate_files
      no_log: true

    # In a container, the facts describe the whole machine.
    - name: Measure the database hosts of a new cluster
      ansible.builtin.shell: |
        nproc && awk -v limit="$(cat /sys/fs/cgroup/memory.max 2>/dev/null)" \
          '/^MemTotal:/ { kb = limit / 1024; print int((kb > 0 && kb < $2 ? kb : $2) / 1024) }' /proc/meminfo
      delegate_to: "{{ item }}"
      loop: "{{ quorate_inventory | rejectattr('witness') | map(attribute='host') | list }}"
      when: quorate_configured | length == 0
      register: quorate_sizes
      changed_when: false

    - name: Use the founding nodes and the secret, or generate them for a new cluster
      ansible.builtin.set_fact:
        quorate_contact: "{{ (quorate_joined | select('in', quorate_running) | list + quorate_joined + ['']) | first }}"
        quorate_founders: >-
          {{ quorate_files.results[0].content | b64decode | from_json if quorate_configured
             else lookup('template', 'founders.yml.j2') | from_yaml }}
        quorate_secret: >-
          {{ quorate_files.results[1].content | b64decode if quorate_configured
             else lookup('password', '/dev/null chars=ascii_letters length=48') }}
      no_log: true

    - name: Check that the names are unchanged
      ansible.builtin.assert:
        that: quorate_founders.control_plane == quorate_control_plane and quorate_founders.cluster == quorate_cluster
        fail_msg: >-
          A cluster cannot be renamed. Set quorate_control_plane to {{ quorate_founders.control_plane }},
          and quorate_cluster to {{ quorate_founders.cluster }}.
        quiet: true

    - name: Check that a new cluster gets all its nodes
      ansible.builtin.assert:
        that: quorate_contact != '' or quorate_hosts | difference(ansible_play_batch) | length == 0
        fail_msg: A cluster is created on all its hosts at once. Run the play without --limit and serial.
        quiet: true

- name: Start the stopped nodes of an existing cluster
  ansible.builtin.systemd:
    name: quorate
    state: started
  when: inventory_hostname in quorate_joined and inventory_hostname not in quorate_running
  # Its new configuration may be what the node needs to start.
  failed_when: false

- name: Find the unhealthy nodes # noqa: run-once[task]
  run_once: true
  when: quorate_contact != ''
  block:
    - name: Read the status
      ansible.builtin.shell: "{{ quorate_health_command }}" # noqa: command-instead-of-shell
      delegate_to: "{{ quorate_contact or inventory_hostname }}"
      register: quorate_health
      changed_when: false
      check_mode: false

    - name: Put them and the new nodes first
      ansible.builtin.set_fact:
        quorate_first: "{{ quorate_inventory | selectattr('name', 'in', quorate_unhealthy + quorate_absent) | map(attribute='host') | list }}"
