//! Processes: what each has for itself, signals, and the ways to end.

use std::io::{Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitCode, Output, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;
use std::{env, thread};

use jabiru_host::hash::HashSet;
use jabiru_host::process::{self, ProcessLocal, SignalKind};
use jabiru_host::runtime;

use crate::program::{Child, Program};
use crate::{Process, Run, enter, is_active, simulated, trace};

/// Makes the test program the real process of [`run`].
const ROLE: &str = "CONTRACT_ROLE";

const INPUT: &[u8] = b"one\ntwo";

fn say(text: &str) {
    process::stderr().write_all(text.as_bytes()).expect("written");
}

fn raise(kind: SignalKind) {
    if is_active() {
        return Child(Process::current()).signal(kind);
    }
    let script = format!("kill -{} {}", kind.as_raw_value(), process::id());
    Command::new("sh").args(["-c", &script]).status().expect("a shell");
}

fn play_role() -> ExitCode {
    static USES: ProcessLocal<AtomicU8> = ProcessLocal::new(AtomicU8::default);
    assert!(!process::has_ended(process::id()) && !process::stdin().is_terminal());
    match &*process::var(ROLE).expect("a role") {
        "input" => {
            let mut text = String::new();
            process::stdin().read_line(&mut text).expect("a line");
            text.push('|');
            process::stdin().read_to_string(&mut text).expect("the rest");
            say(&text);
        }
        "static" => drop(thread::spawn(|| USES.fetch_add(3, Ordering::Relaxed)).join()),
        "exit" => drop(thread::spawn(|| process::exit(7)).join()),
        "hook" => {
            process::set_panic_hook(|_| say("hooked"));
            thread::spawn(|| panic!("on purpose")).join().expect_err("a panic");
        }
        "signals" => runtime::multi_thread().build().expect("a runtime").block_on(async {
            let mut hang_up = process::signal(SignalKind::hangup()).expect("caught");
            raise(SignalKind::hangup());
            hang_up.recv().await.expect("a signal");
            drop(hang_up);
            raise(SignalKind::hangup());
            say("survived");
            raise(SignalKind::terminate());
            std::future::pending::<()>().await;
        }),
        _ => panic!("on purpose"),
    }
    process::exit(USES.load(Ordering::Relaxed))
}

fn run(role: &str) -> Output {
    if is_active() {
        let environment = vec![(ROLE.into(), role.into())];
        let program = Program { environment, input: INPUT.to_vec().into(), ..Program::default() };
        let child = program.start(play_role);
        let output = child.wait_with_output();
        assert!(process::has_ended(child.process().id()));
        return output;
    }
    let (input, mut writer) = std::io::pipe().expect("a pipe");
    writer.write_all(INPUT).expect("written");
    drop(writer);
    let mut command = Command::new(env::current_exe().expect("the test program"));
    command.args([thread::current().name().expect("the test"), "--exact", "--nocapture"]);
    command.env(ROLE, role).stdin(input).stdout(Stdio::null()).stderr(Stdio::piped());
    let child = command.spawn().expect("it starts");
    let id = child.id();
    let output = child.wait_with_output().expect("it ends");
    assert!(process::has_ended(id));
    output
}

fn check_roles() {
    for (role, code, signal, text) in [
        ("input", Some(0), None, "one\n|two"),
        ("static", Some(3), None, ""),
        ("static", Some(3), None, ""),
        ("exit", Some(7), None, ""),
        ("hook", Some(0), None, "hooked"),
        ("panic", Some(101), None, "on purpose"),
        ("signals", None, Some(libc::SIGTERM), "survived"),
    ] {
        let output = run(role);
        assert_eq!((output.status.code(), output.status.signal()), (code, signal), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(text), "{role}: {output:?}");
    }
}

#[test]
fn real_processes_keep_the_contract() {
    if env::var_os(ROLE).is_some() {
        let _ = play_role();
    }
    check_roles();
}

#[test]
fn simulated_processes_keep_the_contract() {
    simulated!(0..4);
    check_roles();
}

#[test]
fn a_program_sees_nothing_of_the_machine_and_its_threads_end_with_it() {
    simulated!();
    let program = Program { name: "a".into(), arguments: vec!["b".into()], ..Program::default() };
    let child = program.start(|| {
        assert_eq!(process::host_name(), "a");
        assert_eq!(process::args_os(), ["b"]);
        assert_eq!(process::vars_os(), []);
        assert!(process::command("true").is_err());
        thread::spawn(|| {
            thread::sleep(Duration::from_secs(1));
            say("too late");
        });
        ExitCode::from(2)
    });
    assert_eq!(child.wait().code(), Some(2));
    thread::sleep(Duration::from_secs(2));
    assert_eq!(child.stderr(), b"");
}

#[test]
fn a_panic_of_the_test_is_printed_although_a_program_has_a_hook() {
    if let Some(_simulation) = enter() {
        run("hook");
        panic!("the test itself");
    }
    let outcome = Run::new(1).finish();
    assert!(!outcome.has_passed && outcome.output.contains("the test itself"), "{outcome:?}");
}

#[test]
fn the_order_of_a_fast_map_follows_the_seed() {
    if let Some(_simulation) = enter() {
        return trace(&Vec::from_iter(HashSet::from_iter(0..100)));
    }
    let [first, again, other] = [1, 1, 2].map(|seed| Run::new(seed).finish().trace);
    assert!(first == again && first != other);
}
