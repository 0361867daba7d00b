# Continues guest-tree.sh. The copies go with their parent.
$ blixard delete -f agent; for id in 1 2 3 4; do eventually test ! -e vms/$id/status; done; eventually has_no_leaks
blixard: agent is deleted; its children go too: agent-2 agent-3 agent-4
