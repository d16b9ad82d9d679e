- name: Install PostgreSQL on Debian
  when: ansible_facts.os_family == 'Debian'
  block:
    - name: Refresh the package lists
      ansible.builtin.apt:
        update_cache: true
      changed_when: false

    - name: Install the packages that Quorate needs
      ansible.builtin.apt:
        name: [ca-certificates, postgresql-common, xz-utils]
        install_recommends: false

    - name: Keep Debian from starting its own cluster on port 5432
      ansible.builtin.lineinfile:
        path: /etc/postgresql-common/createcluster.conf
        regexp: ^\s*create_main_cluster\b
        line: create_main_cluster = false

    - name: Install the server with apt
      ansible.builtin.apt:
        name: "{{ ['postgresql-' ~ quorate_postgresql_version] + quorate_extra_packages }}"
        install_recommends: false
      when: not quorate_node.witness

- name: Install the server with dnf
  ansible.builtin.dnf:
    name: "{{ [quorate_prefix ~ '-server', quorate_prefix ~ '-contrib'] + quorate_extra_packages }}"
  vars:
    quorate_prefix: postgresql{{ quorate_postgresql_version }}
  when: ansible_facts.os_family == 'RedHat' and not quorate_node.witness

- name: Create the directory for the package of Quorate
  ansible.builtin.file:
    path: "{{ quorate_cached_package | dirname }}"
    state: directory
    mode: "0755"

- name: Copy the package of Quorate
  ansible.builtin.copy:
    src: "{{ quorate_package }}"
    dest: "{{ quorate_cached_package }}"
    mode: "0644"
