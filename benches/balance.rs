//! Cost of choosing a component instance for a stanza.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]

use std::hint::black_box;

use criterion::{Criterion, criterion_group, criterion_main};
use jabiru::cluster::node::NodeId;
use jabiru::component::balance::{Balance, BalanceKey, BalancePolicy, InstanceCandidate};
use jabiru::session_manager::session::SessionRef;
use jabiru::xmpp::jid::Jid;

const LOCAL_NODE: NodeId = NodeId { generation: 1, random: 0 };

fn candidates(count: u64) -> Vec<InstanceCandidate> {
    let candidate = |number: u64| InstanceCandidate {
        instance_ref: SessionRef { owner: NodeId::new(1 + number % 3, 0), number },
        name: format!("node{}#{number}", number % 3).into(),
        weight: 1,
        is_draining: false,
    };
    (0..count).map(candidate).collect()
}

fn policy(by: BalanceKey, component_number: Option<u16>) -> BalancePolicy {
    BalancePolicy { by, component_number, ..BalancePolicy::default() }
}

fn choose(criterion: &mut Criterion) {
    let from = Jid::parse("juliet.capulet@verona.example.org/balcony").expect("an address");
    let to = Jid::parse("#verona%irc.example.net@irc.example.org").expect("an address");
    let mut group = criterion.benchmark_group("choose among 12 instances");
    for (name, policy) in [
        ("1000 buckets, bare source", policy(BalanceKey::BareSource, Some(1_000))),
        ("1000 buckets, source", policy(BalanceKey::Source, Some(1_000))),
        ("chance, 4 of them near", policy(BalanceKey::Random, None)),
        ("no buckets, bare source, 4 near", policy(BalanceKey::BareSource, None)),
    ] {
        let balance = Balance::new(policy, candidates(12));
        group.bench_function(name, |bencher| {
            let mut random = 0u64;
            bencher.iter(|| {
                random = random.wrapping_add(0x9e37_79b9_7f4a_7c15);
                let ends = (Some(black_box(&from)), Some(black_box(&to)));
                black_box(balance.choose(ends, &[], LOCAL_NODE, random).is_some())
            });
        });
    }
    group.finish();
    criterion.bench_function("sort 1000 buckets to 12 instances", |bencher| {
        let policy = policy(BalanceKey::BareSource, Some(1_000));
        bencher.iter(|| Balance::new(policy.clone(), black_box(candidates(12))));
    });
}

criterion_group!(benches, choose);
criterion_main!(benches);
