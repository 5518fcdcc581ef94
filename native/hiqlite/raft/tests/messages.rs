//! The encoding of the messages between nodes, which adjacent releases must share.

#[test]
fn a_result_has_a_tag_of_one_byte() {
    let encode = |result: Result<u8, u8>| bincode_next::encode_to_vec(result, bincode_next::config::legacy()).unwrap();
    assert_eq!((encode(Ok(7)), encode(Err(7))), (vec![0, 7], vec![1, 7]));
}
