//! Configuration section `[upload.s3]`.

use std::path::PathBuf;

use axum::http::Uri;
use serde::{Deserialize, Serialize};

/// The section `[upload.s3]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct S3Config {
    /// The address of the bucket. It may end in a folder.
    pub url: String,
    /// The region for which requests are signed. Default: `us-east-1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// The public part of the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_key_id: Option<String>,
    /// A file with the secret part of the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_key_file: Option<PathBuf>,
    /// The certificates to trust instead of the system's authorities.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// The address of the cloud's metadata service, which gives the machine keys. No such service
    /// is asked unless this names it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metadata_url: Option<String>,
}

/// The parts of [`S3Config::url`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BucketAddress {
    /// Scheme, host and port.
    pub endpoint: String,
    /// The name of the bucket. `None` if it is a part of the host's name.
    pub bucket: Option<String>,
    /// The folder in the bucket, without slashes at its ends. It may be empty.
    pub folder: String,
}

fn parse_url(text: &str) -> Option<BucketAddress> {
    let uri: Uri = text.parse().ok()?;
    let scheme = uri.scheme_str().filter(|scheme| ["http", "https"].contains(scheme))?;
    let (host, path) = (uri.authority()?, uri.path().trim_matches('/'));
    let is_plain = |text: &str, others: &str| {
        text.chars().all(|one| one.is_ascii_alphanumeric() || others.contains(one))
    };
    let is_name = |part: &str| is_plain(part, "-_.") && !part.trim_matches('.').is_empty();
    let has_valid_port = host.as_str() == host.host() || host.port_u16().is_some();
    let is_valid = !host.host().is_empty()
        && is_plain(host.as_str(), "-_.:[]")
        && has_valid_port
        && !text.contains(['?', '#'])
        && (path.is_empty() || path.split('/').all(is_name));
    let (bucket, folder) = path.split_once('/').unwrap_or((path, ""));
    is_valid.then(|| BucketAddress {
        endpoint: format!("{scheme}://{host}"),
        bucket: (!bucket.is_empty()).then(|| bucket.to_owned()),
        folder: folder.to_owned(),
    })
}

impl S3Config {
    /// The parts of the bucket's address, or `None` if it is not valid.
    pub fn address(&self) -> Option<BucketAddress> {
        parse_url(&self.url)
    }

    /// The files that the section names.
    pub fn files(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.secret_key_file.iter_mut().chain(&mut self.ca_file)
    }

    /// What all nodes must agree on. Each may have a key of its own.
    pub fn shared(&self) -> Self {
        Self { url: self.url.trim_end_matches('/').to_owned(), ..Self::default() }
    }

    /// The mistakes in the section, each with its key. No text repeats a value, which may contain
    /// a secret by mistake.
    pub fn faults(&self) -> Vec<(&'static str, String)> {
        let mut faults = Vec::new();
        let mut check = |is_right: bool, key, text: &str| {
            faults.extend((!is_right).then(|| (key, text.to_owned())));
        };
        let text = "expected the address of a bucket, without a user or a query: \
                    \"https://s3.example.org/bucket\"";
        check(self.address().is_some(), "upload.s3.url", text);
        let is_word = |text: &String| {
            !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/')
        };
        for (key, value) in
            [("upload.s3.region", &self.region), ("upload.s3.access_key_id", &self.access_key_id)]
        {
            check(value.as_ref().is_none_or(is_word), key, "expected one word");
        }
        let keys = [self.access_key_id.is_some(), self.secret_key_file.is_some()];
        match &self.metadata_url {
            None => {
                let text = "the bucket needs access_key_id and secret_key_file";
                check(keys[0], "upload.s3.access_key_id", text);
                check(keys[1] || !keys[0], "upload.s3.secret_key_file", text);
            }
            Some(url) => {
                let is_host = parse_url(url).is_some_and(|address| address.bucket.is_none());
                let key = "upload.s3.metadata_url";
                check(is_host, key, "expected an address without a path");
                check(keys == [false; 2], key, "give either this, or a key of your own");
            }
        }
        faults
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s3_url_names_endpoint_bucket_and_folder() {
        let parts = |text| {
            let BucketAddress { endpoint, bucket, folder } = parse_url(text)?;
            Some(format!("{endpoint} {} {folder}", bucket.as_deref().unwrap_or("-")))
        };
        assert_eq!(parts("https://s3.example/b").as_deref(), Some("https://s3.example b "));
        assert_eq!(parts("http://[::1]:9/b/c/d/").as_deref(), Some("http://[::1]:9 b c/d"));
        assert_eq!(parts("https://b.s3.example").as_deref(), Some("https://b.s3.example - "));
        for wrong in [
            "",
            "s3://bucket",
            "s3.example/b",
            "https://id:secret@s3.example/b",
            "https://s3.example/b?x",
            "https://s3.example/b#x",
            "https://s3.example:99999/b",
            "https://s3.example/b/../c",
            "https://s3.example/b//c",
            "https://s3.example/b%20c",
        ] {
            assert_eq!(parts(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn s3_without_a_key_is_a_mistake_unless_a_metadata_service_is_named() {
        let faults = |keys: &str| {
            let text = format!("url = 'https://s3.example/b'\n{keys}");
            let config: S3Config = toml::from_str(&text).expect("TOML");
            config.faults().into_iter().map(|(key, _)| key).collect::<Vec<_>>().join(" ")
        };
        let (id, secret) = ("access_key_id = 'a'\n", "secret_key_file = 'a'\n");
        let metadata = "metadata_url = 'http://127.0.0.1:9'\n";
        assert_eq!(faults(""), "upload.s3.access_key_id");
        assert_eq!(faults(id), "upload.s3.secret_key_file");
        assert_eq!(faults(&format!("{id}{secret}")), "");
        assert_eq!(faults(&format!("{id}{secret}region = 'a b'")), "upload.s3.region");
        assert_eq!(faults(metadata), "");
        assert_eq!(faults(&format!("{metadata}{id}")), "upload.s3.metadata_url");
    }
}
