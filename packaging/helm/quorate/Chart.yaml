apiVersion: v2
name: quorate
description: PostgreSQL with automatic failover, connection pooling and backups, without an operator
type: application
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.27.0-0"
