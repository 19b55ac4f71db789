#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| jabiru_fuzz::lua::check(data));
