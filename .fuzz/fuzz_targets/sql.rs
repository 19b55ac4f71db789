#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| jabiru_fuzz::sql::check(data));
