//! An S3 bucket for uploaded files. An object has the name that its file has on a node's disk, so
//! a listing is in the order of age.
//!
//! Objects that are not Jabiru's are left alone. Each node tests the bucket once a minute by writing an
//! object `.probe-…`.

#[cfg(feature = "s3")]
mod client;
pub mod config;
#[cfg(feature = "s3")]
mod keys;
#[cfg(not(feature = "s3"))]
mod unsupported;

#[cfg(feature = "s3")]
pub use self::client::Bucket;
#[cfg(not(feature = "s3"))]
pub use self::unsupported::Bucket;

/// Why a request to the bucket has failed. The text has no secret and no name of a file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("[upload.s3]: {0}")]
pub struct BucketError(pub String);
