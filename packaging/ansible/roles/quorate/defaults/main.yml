# The .deb or .rpm on the Ansible control node. Required. A newer one upgrades the nodes.
quorate_package: ""
# The inventory group of all nodes. Its first three hosts become the controllers.
quorate_group: quorate
quorate_control_plane: prod
quorate_cluster: main

# The hosts' package repositories must offer this version.
quorate_postgresql_version: 15
# Further packages for the database nodes, such as extensions.
quorate_extra_packages: []
quorate_data_dir: /var/lib/quorate/{{ quorate_cluster }}

# Whether a new cluster's memory, WAL, worker and pool settings are sized. An existing cluster never changes by this.
quorate_sizing: true
# Options of [cluster.sizing], such as {memory: 16GB, storage: 500GB}. Default: the memory and CPUs of the smallest database host.
quorate_sizing_options: {}

# These three are also applied to a running cluster. A removed parameter or option keeps its value.
quorate_hba: [host all all samenet scram-sha-256]
quorate_parameters: {}
quorate_cluster_options: {early_failover: true}

# Options of [cluster.initdb], [[member]], [proxy], [backup] and [[backup.repository]]: see docs/reference/options.md.
quorate_initdb_options: {}
quorate_member_options: {}
quorate_proxy: true
quorate_proxy_options: "{{ {} if quorate_founders.sizing is defined else {'pool_size': 20, 'servers_max': 25} }}"
quorate_backup_options: {keep_days: 14}
# Without a repository, there are no backups.
quorate_backup_repository: {}
# The content of the repository's secret_file. Keep it in Ansible Vault.
quorate_backup_secret: ""
# Further sections of hanode.toml, such as [hooks].
quorate_extra_config: ""

# Maximum time for a node to stream again, including a clone.
quorate_wait_seconds: 3600

# Set these per host, in the inventory:
#   quorate_name        the node's name; default: the short inventory name
#   quorate_address     its address for the other nodes; default: ansible_host, or the inventory name
#   quorate_controller  whether a new node votes in Raft; default: while there are fewer than three controllers
#   quorate_witness     true for a controller without PostgreSQL
#   quorate_zone        its availability zone
