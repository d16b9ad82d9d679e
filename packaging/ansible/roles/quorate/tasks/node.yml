# The change may be the repair of an unhealthy node, so that one does not wait.
- name: Wait until all members stream and all controllers respond
  ansible.builtin.shell: "{{ quorate_health_command }}" # noqa: command-instead-of-shell
  register: quorate_health
  until: quorate_health.rc == 0 and quorate_unhealthy | length == 0
  retries: 30
  delay: 2
  changed_when: false
  when: quorate_contact != '' and quorate_turn >= quorate_first | length and not ansible_check_mode

# The package restarts a running daemon, but not PostgreSQL.
- name: Install Quorate with apt
  ansible.builtin.apt:
    deb: "{{ quorate_cached_package }}"
  when: ansible_facts.os_family == 'Debian'

- name: Install Quorate with dnf
  ansible.builtin.dnf:
    name: "{{ quorate_cached_package }}"
    disable_gpg_check: true
  when: ansible_facts.os_family == 'RedHat'

# Both modules skip a package that has the installed version, and dnf also skips an older one.
- name: Check that the package is installed
  ansible.builtin.shell:
    cmd: |
      set -eu
      package={{ quorate_cached_package }}
      case $package in
      *.deb)
        wanted=$(dpkg-deb --field "$package" Version && dpkg-deb --info "$package" md5sums)
        installed=$(dpkg-query --show --showformat '${Version}\n' quorate && dpkg-query --control-show quorate md5sums)
        hint="dpkg --install $package"
        ;;
      *)
        wanted=$(rpm --query --queryformat '%{EVR}[ %{FILEDIGESTS}]' --package "$package")
        installed=$(rpm --query --queryformat '%{EVR}[ %{FILEDIGESTS}]' quorate)
        hint="rpm --upgrade --force $package"
        ;;
      esac
      [ "$wanted" != "$installed" ] || exit 0
      echo "quorate ${wanted%%[[:space:]]*} was not installed: it is not newer than the installed build, ${installed%%[[:space:]]*}" >&2
      echo "hint: to install it anyway, run: $hint" >&2
      exit 1
  changed_when: false
  when: not ansible_check_mode

- name: Find the controllers
  ansible.builtin.import_tasks: controllers.yml

# The sizing is recorded with the founding nodes, where a later run could not correct it.
- name: Check the sizing of a new cluster
  ansible.builtin.shell: |
    dir=$(mktemp -d) && trap 'rm -r "$dir"' EXIT &&
    hactl init --node n1=127.0.0.1 --out "$dir/unused" </dev/null \
      {% for name, value in quorate_founders.sizing.items() %} --{{ name | quote }}={{ value | quote }}{% endfor %}
  when: quorate_configured | length == 0 and quorate_founders.sizing is defined
  changed_when: false

# An existing secret may be in the middle of a rotation.
- name: Write the shared secret and the founding nodes
  ansible.builtin.copy:
    content: "{{ item.content }}"
    dest: "{{ item.dest }}"
    mode: "0600"
    force: false
  loop:
    - {dest: /etc/quorate/secret, content: "{{ quorate_secret }}"}
    - {dest: "{{ quorate_founders_file }}", content: "{{ quorate_founders | to_json }}"}
  no_log: true

- name: Write the secret of the backup repository
  ansible.builtin.copy:
    content: "{{ quorate_backup_secret }}"
    dest: /etc/quorate/backup.secret
    mode: "0600"
  when: quorate_backup_secret | length > 0 and not quorate_node.witness
  no_log: true

- name: Write hanode.toml
  ansible.builtin.template:
    src: hanode.toml.j2
    dest: /etc/quorate/hanode.toml
    # Parameters and hba rules can contain passwords. PostgreSQL's user reads the file for `hactl psql`.
    group: "{{ 'root' if quorate_node.witness else 'postgres' }}"
    mode: "0640"
    validate: hanode check --config %s

- name: Write the endpoints of hactl
  ansible.builtin.lineinfile:
    path: /etc/quorate/hactl.toml
    regexp: ^endpoints\b
    line: endpoints = {{ quorate_controllers | map(attribute='address') | sort | to_json }}

# Unlike a handler, this also restarts a daemon that an interrupted run has left behind.
- name: Check whether the daemon is older than its files
  ansible.builtin.command: >-
    find /etc/quorate /usr/bin/hanode -cnewer /var/lib/quorate/hanode.pid
    ( -name hanode.toml -o -name backup.secret -o -name hanode )
  register: quorate_newer_files
  changed_when: false
  failed_when: false
  check_mode: false

- name: Start or restart the daemon
  ansible.builtin.systemd:
    name: quorate
    enabled: true
    state: "{{ 'restarted' if quorate_newer_files.stdout else 'started' }}"

- name: Enable the switchover at shutdown
  ansible.builtin.systemd:
    name: quorate-members
    enabled: true
    state: started

- name: Wait until this node is healthy
  ansible.builtin.shell: "{{ quorate_health_command }}" # noqa: command-instead-of-shell
  register: quorate_health
  until: quorate_health.rc == 0 and quorate_node.name not in quorate_unhealthy + quorate_absent
  retries: "{{ quorate_wait_seconds | int // 2 }}"
  delay: 2
  changed_when: false
  when: not ansible_check_mode

- name: Record that this node has joined
  ansible.builtin.copy:
    content: ""
    dest: "{{ quorate_joined_file }}"
    mode: "0644"
