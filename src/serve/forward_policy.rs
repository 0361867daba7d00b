//! The leader's admission policy for requests forwarded by other nodes. Pure: it depends only on the state and the
//! caller's certificate.

use blixard_engine_log::forward::LeaderRequest;
use blixard_engine_log::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, RECORD_BYTES_MAX};
use blixard_engine_state::{Entry, NodeRole, RaftId, State};
use blixard_ninep::tls::cert_info::CertInfo;
use bytes::Bytes;

/// Checks that the caller may forward this request. An undecodable entry must not reach the log, because no node could
/// apply anything after it. A worker may append only its own entries; a member may relay those of other nodes.
pub(super) fn check_forwarded(state: &State, cert: &CertInfo, request: &LeaderRequest) -> Result<(), String> {
    let records = match request {
        LeaderRequest::Append(records) => records,
        LeaderRequest::Relayed(request) => return check_forwarded(state, cert, request),
        LeaderRequest::Newest | LeaderRequest::Clock => return Ok(()),
        LeaderRequest::Enter(raft) => {
            // Any member may relay this, so the state decides, not the caller.
            let is_member = state.nodes.by_raft_id(RaftId(*raft)).is_some_and(|node| node.role != NodeRole::Worker);
            return if is_member { Ok(()) } else { Err(format!("no member has the Raft id {raft}")) };
        }
    };
    let caller = state
        .nodes
        .for_certificate(&cert.name, cert.node)
        .ok_or_else(|| format!("node '{}' is not in this cluster", cert.name))?;
    let size = records.iter().map(Bytes::len).sum::<usize>();
    if records.len() > BATCH_RECORDS_MAX || size > BATCH_BYTES_MAX {
        return Err(format!(
            "invalid append: {} records of {size} bytes; the limits are {BATCH_RECORDS_MAX} records and \
             {BATCH_BYTES_MAX} bytes",
            records.len()
        ));
    }
    for record in records {
        let entry = Entry::decode(record).map_err(|error| format!("invalid entry: {error}"))?;
        if record.len() > RECORD_BYTES_MAX || (caller.role == NodeRole::Worker && entry.id.node != caller.id) {
            return Err(format!("invalid entry {}: not from node {}, or too large", entry.id, caller.id));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_engine_state::{Command, EntryId, NodeId, Principal};
    use blixard_ninep::tls::cert_info::CertPurpose;
    use blixard_util::clock::HybridTime;

    fn entry(node: u64, n: u64, by: Principal, commands: Vec<Command>) -> Entry {
        Entry { id: EntryId { node: NodeId(node), boot: 1, n }, at: HybridTime::from_millis(1_000), by, commands }
    }

    /// A cluster of alpha, which bootstrapped it, and a worker with this name.
    fn state(worker: &str) -> State {
        let (secret_sha256, admin) = ([7; 32], Principal::User("root".to_owned()));
        let init = Command::Init {
            cluster: "lab".to_owned(),
            node: "alpha".to_owned(),
            admin: "root".to_owned(),
            admin_uid: 0,
            rules: Some(blixard_engine_state::ENTRY_FORMAT),
        };
        let invite = Command::InviteNew { secret_sha256, role: NodeRole::Worker, expires_ms: 60_000 };
        let join = Command::NodeJoin {
            secret_sha256,
            name: worker.to_owned(),
            address: "w!5640".to_owned(),
            entry_format: blixard_engine_state::ENTRY_FORMAT,
            release: "1".to_owned(),
        };
        let entries = [
            entry(1, 1, Principal::Agent, vec![init]),
            entry(1, 2, admin, vec![invite]),
            entry(1, 3, Principal::Agent, vec![join]),
        ];
        (1..).zip(entries).fold(State::new(), |state, (seq, entry)| {
            let (next, outcome, _events) = state.apply(seq, &entry);
            outcome.unwrap();
            next
        })
    }

    #[test]
    fn forwarded_entries_must_decode_and_match_their_sender() {
        let state = state("w");
        let cert = |name: &str| CertInfo {
            name: name.to_owned(),
            node: Some(if name == "alpha" { 1 } else { 2 }),
            purpose: CertPurpose::Node,
            serial: "1".to_owned(),
            issued_ms: 0,
            expires_ms: u64::MAX,
            hosts: Vec::new(),
        };
        let append = |bytes: Vec<u8>| LeaderRequest::Append(vec![bytes.into()]);
        let of_node = |node| entry(node, 9, Principal::User("root".to_owned()), vec![Command::NodeDown]).encode();
        let refused = |name: &str, request: LeaderRequest| check_forwarded(&state, &cert(name), &request).unwrap_err();
        for name in ["alpha", "w"] {
            assert!(refused(name, append(b"x".to_vec())).contains("invalid entry"));
            let large = vec![of_node(2).into(); BATCH_RECORDS_MAX + 1];
            assert!(refused(name, LeaderRequest::Append(large)).contains("invalid append"));
        }
        let relayed = |bytes| LeaderRequest::Relayed(Box::new(append(bytes)));
        assert_eq!(check_forwarded(&state, &cert("w"), &relayed(of_node(2))), Ok(()));
        assert!(refused("w", relayed(of_node(1))).contains("not from node 2"));
        assert_eq!(check_forwarded(&state, &cert("alpha"), &append(of_node(2))), Ok(()), "a member relays");
        assert!(refused("x", append(of_node(2))).contains("not in this cluster"));
        assert_eq!(check_forwarded(&state, &cert("alpha"), &LeaderRequest::Enter(1)), Ok(()));
        for no_member in [2, 9] {
            assert!(refused("w", LeaderRequest::Enter(no_member)).contains("no member"));
        }
    }
}
