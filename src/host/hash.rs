//! Fast hash maps. Their seeds come from `rand`: those of `hashbrown` come from addresses, which
//! differ between two runs of a simulation.

#![allow(clippy::disallowed_types, reason = "they get another hasher here")]

use std::hash::BuildHasher;
use std::sync::LazyLock;

use foldhash::SharedSeed;
use foldhash::fast::{FoldHasher, SeedableRandomState};

/// A map with [`DefaultHashBuilder`].
pub type HashMap<K, V> = hashbrown::HashMap<K, V, DefaultHashBuilder>;

/// A set with [`DefaultHashBuilder`].
pub type HashSet<T> = hashbrown::HashSet<T, DefaultHashBuilder>;

/// `foldhash` with a random seed.
#[derive(Debug, Clone)]
pub struct DefaultHashBuilder(SeedableRandomState);

impl Default for DefaultHashBuilder {
    fn default() -> Self {
        static SHARED: LazyLock<SharedSeed> =
            LazyLock::new(|| SharedSeed::from_u64(rand::random()));
        Self(SeedableRandomState::with_seed(rand::random(), &SHARED))
    }
}

impl BuildHasher for DefaultHashBuilder {
    type Hasher = FoldHasher<'static>;

    #[inline(always)]
    fn build_hasher(&self) -> Self::Hasher {
        self.0.build_hasher()
    }
}
