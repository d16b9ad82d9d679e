- name: Install and configure Quorate
  hosts: quorate
  gather_subset: [min]
  roles:
    - role: quorate
      # A fresh host may have no sudo.
      become: "{{ ansible_facts.user_id != 'root' }}"
