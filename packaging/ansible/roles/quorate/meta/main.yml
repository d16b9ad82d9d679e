galaxy_info:
  author: The Quorate developers
  namespace: quorate
  role_name: quorate
  description: PostgreSQL with automatic failover, connection pooling and backups
  license: Apache-2.0
  min_ansible_version: "2.16"
  platforms:
    - {name: Debian, versions: [bookworm]}
    - {name: EL, versions: ["9"]}
dependencies: []
