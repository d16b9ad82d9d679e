- name: Set the options and parameters # noqa: run-once[task]
  ansible.builtin.command:
    argv: "{{ quorate_command + lookup('template', 'settings.yml.j2') | from_yaml }}"
    expand_argument_vars: false
  vars:
    quorate_command: [hactl, config, set, --output, json, --cluster, "{{ quorate_cluster }}", "{{ '--dry-run' if ansible_check_mode else '--yes' }}"]
  register: quorate_settings
  changed_when: quorate_settings.rc == 0 and (quorate_settings.stdout | from_json).changes | length > 0
  check_mode: false
  run_once: true
