//! The wire format of `Attachment`: an optional `Suspension`, then an optional `AdoptedFrom`.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::facts::{AdoptedFrom, Attachment, Suspension};

type Fields = (Option<Suspension>, Option<AdoptedFrom>);

impl Serialize for Attachment {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let fields: Fields = match *self {
            Self::Connected => (None, None),
            Self::Suspended(suspension) => (Some(suspension), None),
            Self::Adopted(suspension, from) => (Some(suspension), Some(from)),
        };
        fields.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Attachment {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Fields::deserialize(deserializer)? {
            (None, None) => Ok(Self::Connected),
            (Some(suspension), None) => Ok(Self::Suspended(suspension)),
            (Some(suspension), Some(from)) => Ok(Self::Adopted(suspension, from)),
            (None, Some(_)) => Err(serde::de::Error::custom("an adopted stream has no connection")),
        }
    }
}
