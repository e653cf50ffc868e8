//! `embermesh chaos run` as users run it: real agents, real faults, and a judgement that can come out either way.

mod bad_input;
mod endings;
mod examples;
mod experiments;
mod own_things;
mod reports;
mod tool;
mod unprivileged;
mod verdicts;

mod deep {
    mod timed;
}
