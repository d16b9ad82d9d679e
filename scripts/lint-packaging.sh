#!/usr/bin/env bash
# Lints the Ansible role, the Helm chart and the workflow. `make test-packages` runs the first two.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

if ! helm=$(helm_prefix) || ! ansible=$(ansible_prefix) || ! actionlint=$("$root/scripts/get-conda.sh" actionlint actionlint); then
  [ -z "${QUORATE_NO_SKIP:-}" ] || die "Helm, ansible-lint and actionlint are not available"
  warn "Helm, ansible-lint and actionlint are not available: skipping the chart, the role and the workflow"
  exit
fi
PATH=$helm/bin:$ansible/bin:$PATH

"$actionlint/bin/actionlint" "$root"/.github/workflows/*.yml

chart=$root/packaging/helm/quorate
grep -qxF "appVersion: \"$(product_version)\"" "$chart/Chart.yaml" || die "appVersion in Chart.yaml differs from Cargo.toml"
for values in instances=3 instances=2,antiAffinity=preferred \
  instances=1,sizing=true,podMonitor.enabled=true,tls.existingSecret=tls,podSecurityContext.runAsUser=1000 \
  bootstrap.restore.enabled=true,bootstrap.restore.repository.address=s3://bucket \
  instances=5,zones.enabled=true,backup.repository.address=s3://bucket,backup.existingSecret=s3; do
  helm lint --strict --quiet "$chart" --set "image.repository=quorate,$values"
  # The linter ignores the chart's own checks.
  helm template db "$chart" --set "image.repository=quorate,$values" >/dev/null
done
copy=image.repository=quorate,bootstrap.restore.enabled=true,bootstrap.restore.repository.address=s3://bucket
[[ $(helm template db "$chart" --set "$copy") == *'archive_mode = "off"'* ]] || die "a copy keeps archive_mode"
[[ $(helm template db "$chart" --set "$copy,parameters.archive_mode=on" 2>&1) == *"WAL archive of the original"* ]] ||
  die "a copy may set archive_mode"

# ansible-lint writes a cache beside the playbook.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cp -r "$root/packaging/ansible/." "$work"
cd "$work"
LC_ALL=C.UTF-8 ansible-lint --offline --strict --profile production site.yml </dev/null 2>&1 | cat
