#!/bin/sh
# Runs in a fork once its links are up. Each line of the input is a card that NetworkManager must connect.
PATH=$PATH:/usr/sbin:/sbin
# nmcli cannot wait for a carrier.
TRIES_MAX=100

lacks_carrier() { LC_ALL=C nmcli -g GENERAL.STATE device show "$device" | grep -q unavailable; }

while read -r device; do
    tries=0
    while [ $((tries += 1)) -le $TRIES_MAX ] && lacks_carrier; do
        sleep 0.1
    done
    nmcli device connect "$device" < /dev/null > /dev/null || exit
done
