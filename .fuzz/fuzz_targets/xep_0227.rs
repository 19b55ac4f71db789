#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| jabiru_fuzz::xep_0227::check(data));
