//! What a phone costs a cluster, counted from outside, so that it works with any build.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use jabiru_host::fs;

use super::resumption::{ResumableClient, SM, juliet, send_numbered};
use super::{Node, Nodes, wait_for};

/// Time after which a node has done what it postpones for a session.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Number of resumptions in one sample.
const RESUMPTIONS: u32 = 10;

/// Number of nodes that have `text` on their disks, apart from the archives.
pub fn disks_with(nodes: &Nodes, text: &str) -> usize {
    fn has(path: &Path, text: &str) -> bool {
        if let Ok(entries) = fs::read_dir(path) {
            return !path.ends_with("archives")
                && entries.flatten().any(|entry| has(&entry.path(), text));
        }
        fs::read(path).is_ok_and(|bytes| memchr::memmem::find(&bytes, text.as_bytes()).is_some())
    }
    nodes.list.iter().filter(|node| has(&node.folder.join("data"), text)).count()
}

/// Romeo's phone falls asleep. Returns the number of nodes that store a message for it.
pub fn disks_for_sleeping_phone(nodes: &Nodes, phone: ResumableClient) -> usize {
    drop(phone);
    wait_for("all nodes know that it sleeps", || {
        nodes.list.iter().all(|node| node.jabiru(&["sessions"], "").contains("away"))
    });
    let mut juliet = juliet(nodes, 1);
    send_numbered(&mut juliet, "romeo@localhost", 1);
    wait_for("the message is stored", || disks_with(nodes, "word 1.") >= 3);
    // no state shows that no further node will store it
    sleep(SETTLE_TIME);
    disks_with(nodes, "word 1.")
}

/// Romeo's phone, the only client, resumes again and again at its node, which is the first. Returns
/// the bytes that the other nodes but its backup node send for one resumption, beyond those of an
/// idle cluster. A node that is called must answer.
pub fn bystander_bytes_per_resumption(nodes: &Nodes, phone: &mut ResumableClient) -> f64 {
    sleep(SETTLE_TIME);
    let is_bystander = |node: &&Node| node.metric("jabiru_session_manager_copies") == 0.0;
    let bystanders = Vec::from_iter(nodes.list[1..].iter().filter(is_bystander));
    assert_eq!(bystanders.len(), nodes.list.len() - 2);
    let sent = || -> f64 {
        bystanders.iter().map(|node| node.metric("jabiru_cluster_mesh_bytes_total")).sum()
    };
    let mut samples = [(); 11].map(|()| {
        let before = sent();
        assert!(before > 0.0, "the nodes count no bytes");
        let begin = Instant::now();
        for _ in 0..RESUMPTIONS {
            let answer = phone.resume(nodes, 0);
            assert!(answer.starts_with("<resumed"), "{answer}");
            phone.raw.send(format!("<r xmlns='{SM}'/>").as_bytes());
            phone.read_until("<a ");
            // so that no two resumptions share a frame
            sleep(Duration::from_millis(30));
        }
        let time = begin.elapsed();
        let after = sent();
        sleep(time);
        ((after - before) - (sent() - after)) / f64::from(RESUMPTIONS)
    });
    // now and then, idle nodes compare their data
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}
