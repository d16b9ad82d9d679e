#!/bin/sh
# A hook that appends its interface to the file "calls" beside it: the number of arguments, the role, and which
# argument each environment variable repeats.
{
  echo "$QUORATE_HOOK has $# arguments"
  [ "$QUORATE_HOOK" != on_role_change ] || echo "$QUORATE_HOOK gets the role $3"
  env | grep ^QUORATE_ | while IFS='=' read -r name value; do
    position=0
    for argument; do
      position=$((position + 1))
      [ "$value" != "$argument" ] || echo "$QUORATE_HOOK gets argument $position as $name"
    done
  done
} >>"${0%/*}/calls"
