//! Erlang, as the tests run ejabberd on it.

use std::process::Command;

use super::deadline::succeed;
use super::folders::made_once;

/// Erlang's threads call `sched_yield` before they sleep, also without busy waiting. Beside busy
/// processes each call costs a time slice, and a start of ejabberd makes thousands.
const WITHOUT_YIELD: &str = "int sched_yield(void) { return 0; }";

/// Prepares a command that runs `erl`: it finds Debian's ejabberd, and gets its share of a busy CPU.
pub fn prepare(mut erl: Command) -> Command {
    let folder = made_once("erlang", |folder| {
        std::fs::create_dir(folder).expect("writable");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-xc", "-", "-o"]).arg(folder.join("yield.so"));
        succeed(&mut compiler, WITHOUT_YIELD);
    });
    erl.args(["+sbwt", "none", "+sbwtdcpu", "none", "+sbwtdio", "none"])
        .env("LD_PRELOAD", folder.join("yield.so"))
        .env("ERL_LIBS", "/usr/lib/x86_64-linux-gnu");
    erl
}
