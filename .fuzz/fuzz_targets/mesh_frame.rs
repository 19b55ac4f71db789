#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| jabiru_fuzz::mesh_frame::check(data));
