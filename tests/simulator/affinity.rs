//! Keeps a simulation on one core. Its threads take turns, and to wake one on another core takes
//! longer than most turns.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Binds this thread, and those that it starts, to a core with few other simulations. If the
/// machine refuses that, the simulation is only slower.
pub(crate) fn stay_on_one_core() {
    let Ok(allowed) = sched_getaffinity(None) else { return };
    let cores = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core));
    let mut places = cores.cycle().take(CpuSet::MAX_CPU).enumerate();
    if let Some((_, core)) = places.find(|(place, _)| reserve(*place)) {
        let mut only = CpuSet::new();
        only.set(core);
        let _ = sched_setaffinity(None, &only);
    }
}

/// The kernel gives the name of an abstract socket to one process at a time, until it ends.
fn reserve(place: usize) -> bool {
    let name = SocketAddr::from_abstract_name(format!("jabiru-simulation-{place}"));
    name.and_then(|name| UnixListener::bind_addr(&name)).map(std::mem::forget).is_ok()
}
