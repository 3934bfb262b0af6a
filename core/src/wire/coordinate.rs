//! The network coordinate in the payload of an ack (docs/internals/protocol.md#b13-network-coordinates).

use super::error::DecodeError;
use crate::msgpack::{Fault, FieldCodec, Plain, Reader, Table, Writer, table};

/// The only version of the payload that is known.
const VERSION: u8 = 1;

/// The dimensions of a coordinate, everywhere in Serf.
const DIMENSIONS: usize = 8;

table! {
    /// Serf's network coordinate (Vivaldi), in seconds. It is the payload of acks.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct WireCoordinate, "coordinate" {
        /// The correction that the node has learnt from its last samples.
        2 Adjustment: Plain => pub adjustment: f64,
        /// The estimated relative error of the coordinate.
        1 Error: Plain => pub error: f64,
        /// The delay of the node's own access link.
        3 Height: Plain => pub height: f64,
        /// The position of the node in Euclidean space.
        0 Vec: Components => pub vec: [f64; 8],
    }
}

impl WireCoordinate {
    /// Reads the payload of an ack. The result is `None` if the payload has no coordinate, or a coordinate of
    /// an unknown version. A coordinate with another number of dimensions, or with a number that is not
    /// finite, is an error.
    pub fn decode_payload(payload: &[u8]) -> Result<Option<WireCoordinate>, DecodeError> {
        match payload.split_first() {
            Some((&VERSION, body)) => Ok(Some(Reader::new(body).table()?)),
            _ => Ok(None),
        }
    }

    /// Appends the coordinate as the payload of an ack.
    pub fn encode_payload(&self, out: &mut Vec<u8>) {
        out.push(VERSION);
        self.write(&mut Writer::new(out));
    }
}

/// The codec of `vec`: one number for each dimension.
struct Components;

impl<'a> FieldCodec<'a, [f64; DIMENSIONS]> for Components {
    fn read(reader: &mut Reader<'a>) -> Result<[f64; DIMENSIONS], Fault> {
        let mut vec = [0.0; DIMENSIONS];
        let mut components = vec.iter_mut();
        reader.array(DIMENSIONS, |reader| {
            if let Some(component) = components.next() {
                *component = reader.float()?;
            }
            Ok(())
        })?;
        match components.len() {
            0 => Ok(vec),
            missing => Err(dimensions(DIMENSIONS - missing)),
        }
    }

    fn write(vec: &[f64; DIMENSIONS], writer: &mut Writer<'_>) {
        writer.array(DIMENSIONS);
        for component in vec {
            writer.float(*component);
        }
    }

    /// Marks a missing field: numbers that are received are always finite.
    fn absent() -> [f64; DIMENSIONS] {
        [f64::NAN; DIMENSIONS]
    }

    fn check(vec: &[f64; DIMENSIONS]) -> Result<(), Fault> {
        if vec.iter().any(|component| component.is_nan()) {
            Err(dimensions(0))
        } else {
            Ok(())
        }
    }
}

fn dimensions(found: usize) -> Fault {
    Fault::Length { found, expected: "8" }
}

#[cfg(test)]
mod tests {
    use super::WireCoordinate;
    use crate::msgpack::Fault::{Length, NotFinite, TooMany};
    use crate::wire::Fault;

    const SAMPLE: WireCoordinate = WireCoordinate {
        vec: [1.0, -2.0, 0.5, 0.0, 0.0625, 6.0, 7.0, 8.0],
        error: 1.5,
        adjustment: -0.25,
        height: 0.125,
    };

    fn encoded() -> Vec<u8> {
        let mut out = Vec::new();
        SAMPLE.encode_payload(&mut out);
        out
    }

    #[test]
    fn a_payload_round_trips() {
        assert_eq!(WireCoordinate::decode_payload(&encoded()), Ok(Some(SAMPLE)));
    }

    #[test]
    fn encoding_loses_negligible_precision_and_never_overflows() {
        for number in [1e-5, -0.123_456_789, 3e38, -1e300] {
            let mut payload = Vec::new();
            WireCoordinate {
                height: number,
                ..SAMPLE
            }
            .encode_payload(&mut payload);
            let read = WireCoordinate::decode_payload(&payload).unwrap().unwrap();
            assert!(
                (read.height / number - 1.0).abs() < 1e-7,
                "{number}: {}",
                read.height
            );
        }
        // The size of eleven 32-bit floats, and of the field names.
        assert_eq!(encoded().len(), 11 * 5 + 31);
    }

    #[test]
    fn no_payload_and_other_versions_carry_no_coordinate() {
        for payload in [&b""[..], b"\x00", b"\x02\x84", b"\xc0"] {
            assert_eq!(WireCoordinate::decode_payload(payload), Ok(None), "{payload:x?}");
        }
    }

    #[test]
    fn wrong_dimensions_and_numbers_that_are_not_finite_are_refused() {
        let fault = |body: &[u8]| WireCoordinate::decode_payload(body).expect_err("refused").fault;
        assert_eq!(
            fault(b"\x01\x80"),
            Fault::Value(Length {
                found: 0,
                expected: "8"
            })
        );
        assert_eq!(
            fault(b"\x01\x81\xa3Vec\x97\0\0\0\0\0\0\0"),
            Fault::Value(Length {
                found: 7,
                expected: "8"
            })
        );
        assert_eq!(
            fault(b"\x01\x81\xa3Vec\x99\0\0\0\0\0\0\0\0\0"),
            Fault::Value(TooMany { len: 9, max: 8 })
        );

        for bad in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
            let mut payload = Vec::new();
            WireCoordinate {
                height: bad,
                ..SAMPLE
            }
            .encode_payload(&mut payload);
            assert_eq!(fault(&payload), Fault::Value(NotFinite));
            payload.clear();
            WireCoordinate {
                vec: [0.0, 0.0, bad, 0.0, 0.0, 0.0, 0.0, 0.0],
                ..SAMPLE
            }
            .encode_payload(&mut payload);
            assert_eq!(fault(&payload), Fault::Value(NotFinite));
        }
    }
}
