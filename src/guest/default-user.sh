#!/bin/sh
# Prints the name of cloud-init's default user, or nothing. `user:` in the user data replaces that of the image.
# `cloud-init query` would take seconds, and ignores the user data.
{
    sed -n 's/^user: \{1,\}\([a-zA-Z0-9_]\)/\1/p
        /^user:$/,/^[^ ]/ s/^ *name: //p
        /^ *default_user:$/,/^[^ ]/ s/^ *name: //p' /var/lib/cloud/instance/cloud-config.txt
    sed -n '/"default_user": {/,/}/ s/^ *"name": "\(.*\)".*/\1/p' /run/cloud-init/instance-data-sensitive.json
} 2> /dev/null | head -n 1
