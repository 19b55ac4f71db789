//! Actions on the command line: how a command sends its action over the control socket, and prints
//! the output.
//!
//! A request is the input as a JSON object, with the first word of the action's name as `do` and
//! the other words as `what`. A response is the output, with [`Printed::TAG`] as `is`.

use std::marker::PhantomData;
use std::process::ExitCode;

use clap::ArgMatches;
use serde::de::value::MapDeserializer;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::operator::Done;
use crate::operator::text::escape_json;

/// Result of a command: its exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// The command succeeded.
    Done,
    /// The command failed.
    Failed,
    /// The arguments or the configuration are wrong.
    Usage,
    /// No node answers.
    NoNode,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(match exit {
            Exit::Done => 0,
            Exit::Failed => 1,
            Exit::Usage => 2,
            Exit::NoNode => 3,
        })
    }
}

/// The end of a command. What went wrong has been printed.
pub type CommandResult<T = ()> = Result<T, Exit>;

/// The output of an action, as the command line prints it.
///
/// An output with the field `next` is a page. The command asks again with that value as `from`
/// until it is null, and joins the lists of all pages.
pub trait Printed: Serialize + DeserializeOwned {
    /// The kind of the response on the control socket. Only commands of version 0.1.0 read it.
    const TAG: &str = "output";
    /// Whether the command has the flag `--json`.
    const HAS_JSON: bool = true;

    /// The lines for people. Text of users in them goes through [`crate::operator::text`].
    fn text(&self) -> String;

    /// What `--json` prints.
    fn json(&self) -> impl Serialize {
        self
    }

    /// Whether the command ends with the exit code 0.
    fn is_success(&self) -> bool {
        true
    }
}

impl Printed for Done {
    const TAG: &str = "done";
    const HAS_JSON: bool = false;

    fn text(&self) -> String {
        self.message.clone()
    }
}

/// The output of an action that counts something.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Count {
    /// The number.
    pub count: usize,
}

impl Printed for Count {
    const TAG: &str = "count";
    const HAS_JSON: bool = false;

    fn text(&self) -> String {
        self.count.to_string()
    }
}

/// The name on the control socket of an action with the input `I` and the output `O`.
#[derive(Debug)]
pub struct ActionName<I, O>(pub(super) &'static str, PhantomData<fn(I) -> O>);

impl<I, O> ActionName<I, O> {
    /// Gives a name its types.
    pub const fn new(name: &'static str) -> Self {
        Self(name, PhantomData)
    }
}

impl<I, O> From<&'static str> for ActionName<I, O> {
    fn from(name: &'static str) -> Self {
        Self::new(name)
    }
}

/// Runs a command with its parsed arguments. The flag says whether `--json` was given.
pub type RunCommand = Box<dyn Fn(&Terminal<'_>, &ArgMatches, bool) -> CommandResult + Send + Sync>;

/// A command of `jabiru`.
pub struct Command {
    /// The words after `jabiru`, such as `user list`.
    pub words: &'static str,
    /// What the command does, for `--help`.
    pub help: &'static str,
    /// Adds the command's arguments.
    pub add_arguments: fn(clap::Command) -> clap::Command,
    /// Whether the command has the flag `--json`, unless the command above it has it.
    pub has_json: bool,
    /// `None` if the command only has subcommands.
    pub run: Option<RunCommand>,
}

/// Sends a request to the node, and returns the response of an action that has succeeded.
pub type SendRequest<'a> = Box<dyn Fn(&Value) -> CommandResult<Value> + 'a>;

/// The process of a command: its connection to the node, and its output.
pub struct Terminal<'a> {
    /// Sends a request.
    pub send: SendRequest<'a>,
    /// Prints lines to standard output.
    pub print: fn(&str),
    /// Prints the name of the program and an error, and returns the exit code.
    pub fail: fn(&str, Exit) -> Exit,
}

impl Terminal<'_> {
    /// Calls an action once.
    ///
    /// # Errors
    /// If the action fails, or no node answers.
    pub fn call<I: Serialize, O: Printed>(
        &self,
        name: ActionName<I, O>,
        input: &I,
    ) -> CommandResult<O> {
        self.read((self.send)(&request(name.0, input))?)
    }

    /// Calls an action for each page of its output.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub fn call_for_all<I: Serialize, O: Printed>(
        &self,
        name: ActionName<I, O>,
        input: &I,
    ) -> CommandResult<O> {
        self.read(self.join_pages(request(name.0, input))?)
    }

    /// Calls an action for each page of its output, and prints the output.
    ///
    /// # Errors
    /// As [`Self::call`], and if the output [is no success](Printed::is_success).
    pub fn show<I: Serialize, O: Printed>(
        &self,
        name: ActionName<I, O>,
        input: &I,
        is_json: bool,
    ) -> CommandResult {
        self.show_output::<O>(request(name.0, input), is_json)
    }

    fn show_output<O: Printed>(&self, request: Value, is_json: bool) -> CommandResult {
        let output: O = self.read(self.join_pages(request)?)?;
        let text = match is_json && O::HAS_JSON {
            true => escape_json(&serde_json::to_string_pretty(&output.json()).unwrap_or_default()),
            false => output.text(),
        };
        if !text.is_empty() {
            (self.print)(&text);
        }
        if output.is_success() { Ok(()) } else { Err(Exit::Failed) }
    }

    fn join_pages(&self, mut request: Value) -> CommandResult<Value> {
        let mut all = (self.send)(&request)?;
        while let Some(next) = all.get_mut("next").filter(|next| !next.is_null()) {
            request["from"] = next.take();
            let Value::Object(page) = (self.send)(&request)? else { break };
            for (name, value) in page {
                match (&mut all[name], value) {
                    (Value::Array(list), Value::Array(more)) => list.extend(more),
                    (field, value) => *field = value,
                }
            }
        }
        Ok(all)
    }

    fn read<O: Printed>(&self, response: Value) -> CommandResult<O> {
        from_object(response).map_err(|error| self.report_unexpected(&error))
    }

    fn report_unexpected(&self, error: &serde_json::Error) -> Exit {
        (self.fail)(&format!("unexpected answer from the node: {error}"), Exit::Failed)
    }
}

/// Reads a struct with named fields. `serde_json::from_value` would also generate code to read it
/// from an array.
pub(super) fn from_object<T: DeserializeOwned>(value: Value) -> serde_json::Result<T> {
    match value {
        Value::Object(fields) => T::deserialize(MapDeserializer::new(fields.into_iter())),
        _ => Err(serde_json::Error::custom("expected an object")),
    }
}

fn request(name: &str, input: &impl Serialize) -> Value {
    with_name(name, serde_json::to_value(input).unwrap_or_default())
}

fn with_name(name: &str, mut request: Value) -> Value {
    for (key, words) in ["do", "what"].into_iter().zip(name.splitn(2, ' ')) {
        request[key] = words.into();
    }
    request
}
