# Bash writes each line on its own.
$ { printf 'name=m%s image=tiny reply=call\n' 1 2 1 >&3 || echo image=tiny >&3; cat <&3; } 3<> vms/new 2>/dev/null
created vms/1
done
created vms/2
done
refused EEXIST ...
created vms/3
done
$ { echo fly >&3 || echo stop >&3; cat <&3; } 3<> vms/m1/call 2>/dev/null
refused EINVAL invalid verb 'fly'...
done

# A write does not discard what `read` has left.
$ { echo image=tiny reply=call >&3; read -r key path <&3; echo image=tiny >&3; echo "$path"; cat <&3; } 3<> vms/new
vms/4
done
created vms/5
done

# Python's r+ needs a file that can seek.
$ ask() { python3 -c 'import sys; f = open("vms/new", "r+"); f.write(sys.argv[1]); f.flush(); print(f.read(), end="")' "$1"; }
$ ask image=tiny; ask 'image=tiny reply=call'; blixard new vms image=tiny reply=call --wait
6
created vms/7
done
created vms/8
done
defined

# A JSON string is a value.
$ python3 -c 'import json; print("set note=" + json.dumps("C:\\new a\\.b \"\xe4\U0001f600"))' > vms/1/ctl
$ python3 -c 'import json; print(ascii(json.load(open("vms/1/json"))))' | grep -o 'C:.*f600'
C:\\new a\\.b "\xe4\U0001f600
