# With this condition on the loop itself, Ansible would follow the order of the hosts and not that of the loop.
- name: Update {{ quorate_current }}
  ansible.builtin.include_tasks: node.yml
  when: quorate_current == inventory_hostname
