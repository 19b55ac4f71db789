//! Opens the storage of uploaded files when a node starts, and starts its tasks.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use jabiru_feature_base::setup::{Setup, SetupError, provided};
use jabiru_util::supervision::spawn_critical;

use crate::feature::Feature;
use crate::upload::bucket::Bucket;
use crate::upload::config::Config;
use crate::upload::{TABLES, Uploads};

/// The folder of uploaded files, in the data directory.
const FOLDER: &str = "uploads";

pub(crate) const STORAGE: Feature = Feature {
    tables: TABLES,
    check: |config, opened| {
        if let Some(s3) = &config.section::<Config>().s3 {
            opened.insert(Arc::new(Bucket::open(s3)?));
        }
        Ok(())
    },
    create,
    attach: |router, attachments| {
        let uploads: Arc<Uploads> = provided(&router.modules.shared);
        attachments.account_end_listeners.push(uploads);
    },
    ..Feature::NONE
};

/// These tasks change rows, so they start after the storage budgets.
pub(crate) const UPKEEP: Feature = Feature {
    start: |router| {
        let uploads: Arc<Uploads> = provided(&router.modules.shared);
        spawn_critical("copies of files", Arc::clone(&uploads).keep_copies());
        spawn_critical("scrub of files", Arc::clone(&uploads).scrub_files());
        spawn_critical("bucket", Arc::clone(&uploads).watch_bucket());
        spawn_critical("uploads", uploads.remove_expired_files());
    },
    ..Feature::NONE
};

#[derive(Debug, thiserror::Error)]
#[error("cannot use the data directory {path}")]
struct FolderError {
    path: PathBuf,
    source: io::Error,
}

fn create(setup: &mut Setup<'_>) -> Result<(), SetupError> {
    let config = setup.config;
    let path = config.data_dir().join(FOLDER);
    let bucket = setup.shared.remove::<Arc<Bucket>>();
    let bucket = bucket.map(|bucket| Arc::into_inner(bucket).expect("no other feature takes it"));
    let uploads = Uploads::new(
        (config.section(), config.account_files_bytes_max()),
        (path.clone(), bucket),
        (Arc::clone(setup.cluster), Arc::clone(setup.durable)),
        provided(&setup.shared),
    );
    setup.shared.insert(uploads.map_err(|source| FolderError { path, source })?);
    Ok(())
}
