//! Removes `:authority` from header blocks (RFC 7541), without decoding any value. No I/O.
//!
//! A client adds fields to a table, and later refers to them by their position, newest first. The server never sees the
//! authorities, so its table is the client's without them, and references to older entries must be lowered. The server's
//! table is never the fuller one, so it still has every entry that the client can refer to.

/// The index of `:authority` in the static table.
const STATIC_AUTHORITY: usize = 1;
/// The index of the newest entry in the dynamic table.
const NEWEST_ENTRY: usize = 62;
const NAME: &[u8] = b":authority";
const HUFFMAN_NAME: &[u8] = &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f];

/// The header blocks of one connection, which must be rewritten in order.
#[derive(Default)]
pub(super) struct BlockFilter {
    /// Bit n is set if the client's n-th newest entry is an authority. The server allows a table of 4,096 bytes, and an
    /// entry takes at least 32.
    authorities: u128,
}

impl BlockFilter {
    /// Appends a block without its authority to `output`. Returns `None` if it is malformed.
    pub(super) fn rewrite(&mut self, mut block: &[u8], output: &mut Vec<u8>) -> Option<()> {
        while let Some(&first) = block.first() {
            // The leading bits give the representation, and the others begin an integer.
            let (mask, has_value, is_added) = match first {
                0x80.. => (0x7f, false, false),
                0x40.. => (0x3f, true, true),
                0x20.. => {
                    let table_size = read_integer(&mut block, 0x1f)?;
                    write_integer(output, 0x20, 0x1f, table_size);
                    continue;
                }
                _ => (0x0f, true, false),
            };

            let index = read_integer(&mut block, mask)?;
            let (mut is_authority, index) = self.translate(index)?;
            let strings = block;
            if has_value {
                if index == 0 {
                    is_authority =
                        matches!(read_string(&mut block)?, (false, NAME) | (true, HUFFMAN_NAME));
                }
                read_string(&mut block)?;
            }

            if is_added {
                self.authorities = (self.authorities << 1) | u128::from(is_authority);
            }
            if !is_authority {
                write_integer(output, first & !mask, mask, index);
                output.extend_from_slice(&strings[..strings.len() - block.len()]);
            }
        }
        Some(())
    }

    /// Returns whether one of the client's indexes names an authority, and the server's index.
    fn translate(&self, index: usize) -> Option<(bool, usize)> {
        let Some(age) = index.checked_sub(NEWEST_ENTRY) else {
            return Some((index == STATIC_AUTHORITY, index));
        };

        let bit = 1_u128.checked_shl(u32::try_from(age).ok()?)?;
        let newer_authorities = (self.authorities & (bit - 1)).count_ones() as usize;
        Some((self.authorities & bit != 0, index - newer_authorities))
    }
}

/// Reads an integer that begins in the bits `mask` of the first byte.
fn read_integer(input: &mut &[u8], mask: u8) -> Option<usize> {
    let mut value = usize::from(*input.split_off_first()? & mask);
    if value < usize::from(mask) {
        return Some(value);
    }

    for shift in [0, 7, 14, 21] {
        let byte = *input.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

fn write_integer(output: &mut Vec<u8>, leading_bits: u8, mask: u8, value: usize) {
    let Some(mut rest) = value.checked_sub(usize::from(mask)) else {
        return output.push(leading_bits | value as u8);
    };

    output.push(leading_bits | mask);
    while rest >= 0x80 {
        output.push(0x80 | (rest & 0x7f) as u8);
        rest >>= 7;
    }
    output.push(rest as u8);
}

/// Returns whether a string is in Huffman code, and its bytes.
fn read_string<'a>(input: &mut &'a [u8]) -> Option<(bool, &'a [u8])> {
    let is_huffman = *input.first()? >= 0x80;
    let length = read_integer(input, 0x7f)?;
    Some((is_huffman, input.split_off(..length)?))
}
