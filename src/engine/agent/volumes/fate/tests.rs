//! The table of fates, which holds for both kinds of disk.

use super::*;
use blixard_engine_state::{DiskId, DiskKey, StorageMove, VmId, VolumeId};

const HERE: NodeId = NodeId(1);
const THERE: NodeId = NodeId(2);

/// The occasion, what the log says, what is found, and the fate.
const TABLE: &str = "
    sweep    here                 current       Keep
    sweep    here                 older         Keep
    sweep    leaving              current       Keep
    sweep    arriving             incoming      Keep
    sweep    there                older         Delete
    sweep    there                incoming      Delete
    sweep    there                current       Keep
    sweep    there                newer         Keep
    sweep    there                unlabelled    Keep
    sweep    there                malformed     Keep
    sweep    there                given-up      Keep
    sweep    there                foreign       Keep
    sweep    there,tombstone      foreign       Delete
    sweep    there                unlogged      SetAside
    sweep    there                nothing       SetAside
    sweep    nowhere              older         Keep
    sweep    nowhere,shared       newer         Keep
    sweep    there,shared         older         Delete
    sweep    there,shared         newer         Keep
    sweep    there,shared,reusable newer        SetAside
    sweep    here,deleting        current       Delete
    sweep    here,deleting        unlabelled    Delete
    sweep    here,deleting        malformed     SetAside
    sweep    here,deleting        given-up      SetAside
    sweep    here,deleting        foreign       SetAside
    sweep    here,deleting,shared unlabelled    SetAside
    sweep    here,deleting,shared shared        Delete
    sweep    here,deleting,blank  shared        SetAside
    sweep    there,shared         shared        Keep
    sweep    unknown              current       Keep
    sweep    unknown,reusable     current       SetAside
    sweep    unknown,tombstone    current       Delete
    start    unknown,tombstone    current       Keep
    start    here                 unlabelled    Keep
    start    here                 newer         Keep
    start    here                 foreign       SetAside
    start    here,blank           given-up      SetAside
    create   here                 current       Keep
    create   here                 unlabelled    SetAside
    replace  here                 current       Delete
    replace  here                 foreign       SetAside
    receive  arriving             older         Delete
    receive  arriving             incoming      Delete
    receive  arriving             newer         SetAside
    receive  arriving             unlabelled    SetAside
    receive  here                 incoming      Keep
    receive  nowhere              older         Keep
    sweep    arriving             recovered     Keep
    sweep    there                recovered     Delete
    sweep    nowhere              recovered     Keep
    sweep    there                confirmed     Keep
    receive  arriving             recovered     Delete
    sweep    there,awaited        older         Keep
    sweep    there,awaited        incoming      Keep
    sweep    unknown,reusable,awaited current   Keep
    sweep    unknown,tombstone,awaited current  Keep
    receive  arriving,awaited     older         Keep
    hand-over here,awaited        current       Delete
    hand-over here,awaited        foreign       Keep
    hand-over here                current       Keep
    move     here                 incoming      Keep
    move     here,copying         incoming      Delete
    move     here,copying         older         SetAside
    move     here,failed          incoming      Delete
    move     here,failed          current       Keep
    move     here,switched        older         Delete";

fn label(since: u64, copy: u64, is_incoming: bool) -> Label {
    Label { vm_created: 7, disk: DiskId { since, copy }, is_incoming }
}

fn found(word: &str) -> Found {
    let label = match word {
        "current" => Labelled::As(label(5, 20, false)),
        "older" => Labelled::As(label(5, 10, false)),
        "newer" => Labelled::As(label(5, 30, false)),
        "incoming" => Labelled::As(label(5, 30, true)),
        "unlogged" => Labelled::As(label(5, 200, true)),
        "recovered" => Labelled::As(label(6, 40, true)),
        "confirmed" => Labelled::As(label(6, 40, false)),
        "given-up" => Labelled::As(label(0, 0, false)),
        "foreign" => Labelled::As(Label { vm_created: 6, ..label(5, 10, false) }),
        "malformed" => Labelled::Malformed,
        "unlabelled" | "nothing" | "shared" => Labelled::No,
        _ => panic!("{word}"),
    };
    Found { label, has_data: word != "nothing", is_shared: word == "shared" }
}

fn logged(key: DiskKey, words: &str) -> Logged {
    let has = |word: &str| words.split(',').any(|given| given == word);
    let expected_on = match words.split(',').next().unwrap() {
        "here" => vec![HERE],
        "there" => vec![THERE],
        "leaving" => vec![HERE, THERE],
        "arriving" => vec![THERE, HERE],
        _ => Vec::new(),
    };
    let phases =
        [("copying", MovePhase::Copying), ("switched", MovePhase::Switched), ("failed", MovePhase::Failed("".into()))];
    let phase = phases.into_iter().find(|(word, _)| has(word));
    let disk = Disk {
        key,
        name: String::new(),
        vm: None,
        created: 7,
        id: DiskId { since: 5, copy: 20 },
        found_as: None,
        contents: if has("blank") { Contents::Blank } else { Contents::Present },
        storage: has("shared").then(|| "nfs".into()),
        node: expected_on.first().copied(),
        expected_on,
        storage_move: phase.map(|(_, phase)| StorageMove {
            is_paused: false,
            copy: 30,
            volume: None,
            from: None,
            to: None,
            node: HERE,
            generation: 1,
            is_live: false,
            phase,
        }),
        bytes: Some(1 << 20),
        image: None,
        layers: Vec::new(),
        damaged_layers: Vec::new(),
        write: None,
        needs_prepared: false,
        deleter: has("deleting").then_some(HERE),
    };
    let disk = (!has("unknown")).then_some(disk);
    Logged {
        disk,
        was_deleted: has("tombstone"),
        is_awaited: has("awaited"),
        is_reusable: has("reusable"),
        is_future: false,
        seq: 100,
    }
}

#[test]
fn each_case_has_its_fate() {
    for row in TABLE.trim().lines() {
        let [occasion, log, copy, expected] = Vec::from_iter(row.split_whitespace())[..] else { panic!("{row}") };
        let occasion = match occasion {
            "sweep" => Occasion::Sweep,
            "start" => Occasion::Start,
            "create" => Occasion::Create,
            "replace" => Occasion::Replace { is_all_known: true },
            "receive" => Occasion::Receive(label(5, 30, true)),
            "hand-over" => Occasion::HandOver,
            _ => Occasion::MoveStorage,
        };
        for key in [DiskKey::Root(VmId(1)), DiskKey::Named(VolumeId(1))] {
            assert_eq!(format!("{:?}", fate(&logged(key, log), HERE, found(copy), occasion)), expected, "{row}");
        }
    }
}
