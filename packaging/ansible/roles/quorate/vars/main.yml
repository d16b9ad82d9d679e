quorate_hosts: "{{ groups[quorate_group] }}"
quorate_inventory: "{{ lookup('template', 'inventory.yml.j2') | from_yaml }}"
quorate_node: "{{ quorate_inventory | selectattr('host', 'eq', inventory_hostname) | first }}"
# Records the founding nodes, which must not follow later changes of the inventory.
quorate_founders_file: /etc/quorate/founders.json
quorate_cached_package: /var/cache/quorate/quorate.{{ 'deb' if ansible_facts.os_family == 'Debian' else 'rpm' }}
# Exists once the node has been healthy. It tells a stopped cluster from one that is still being created.
quorate_joined_file: /var/lib/quorate/ansible-joined
# Adopted data and standby clusters keep the settings of their source, and are not sized.
quorate_has_source: >-
  {{ quorate_member_options | dict2items | selectattr('key', 'in', ['adopt', 'standby_cluster', 'follow']) | selectattr('value') | list | length > 0 }}

# Its result is registered as quorate_health.
quorate_health_command: >-
  echo [ && hactl status --output json --timeout 30s && echo , && hactl node list --output json && echo ]
quorate_members: >-
  {{ (quorate_health.stdout | from_json)[0].clusters | selectattr('name', 'eq', quorate_cluster) | map(attribute='members') | flatten }}
quorate_voters: "{{ (quorate_health.stdout | from_json)[1].nodes | selectattr('id') | list }}"
quorate_unhealthy: "{{ lookup('template', 'unhealthy.j2').split() }}"
quorate_absent: >-
  {{ quorate_inventory | rejectattr('witness') | map(attribute='name') | difference(quorate_members | map(attribute='name'))
     + quorate_inventory | selectattr('witness') | map(attribute='name') | difference(quorate_voters | map(attribute='name')) }}
