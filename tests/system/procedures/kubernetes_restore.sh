# shellcheck shell=bash
# Kubernetes' guide: a snapshot is restored without member flags, and the unchanged static pod gets the new directory.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

member 1 --initial-cluster "$(cluster 1)"
serve 1
on 1 put a 1
on 1 snapshot save snapshot.db
etcdutl --write-out=table snapshot status snapshot.db
on 1 put lost 1
stop 1

etcdutl --data-dir restored snapshot restore snapshot.db
member 1 --initial-cluster "$(cluster 1)" --data-dir restored
# Nobody connects to the peer URL of a single member.
outcome <<END
    1: serving a=1
    m1 $(either http://localhost:2380 http://peer1) http://client1
END
prints '"revision":2' on 1 get a --write-out=json

if knows --bump-revision etcdutl snapshot restore; then
    step "with a later revision, so that controllers read everything again"
    stop 1
    etcdutl snapshot restore snapshot.db --bump-revision 1000000000 --mark-compacted --data-dir bumped
    member 1 --initial-cluster "$(cluster 1)" --data-dir bumped
    serve 1
    prints '"revision":1000000002' on 1 get a --write-out=json
    fails_with "required revision has been compacted" on 1 watch a --rev 3
fi
