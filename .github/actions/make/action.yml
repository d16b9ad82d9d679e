name: make
description: Runs make as root, which the tests need for mounts and namespaces, in the Debian 12 container of a job.
inputs:
  targets:
    description: The arguments of make.
    required: true
runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    - name: Cache RocksDB
      uses: actions/cache@v4
      with:
        path: ~/.cache/quorate/native
        key: rocksdb-${{ github.job }}-${{ hashFiles('Cargo.lock', 'scripts/rocksdb.sh') }}
    - shell: bash
      env:
        TARGETS: ${{ inputs.targets }}
      run: |
        git config --global --add safe.directory "$PWD"
        rustup component add clippy rustfmt
        make $TARGETS
