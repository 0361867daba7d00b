//! A streaming parser for the JSON array of a kind's objects.

use crate::Error;
use crate::file::File;
use serde::de::DeserializeOwned;
use serde_json::Deserializer;

pub(crate) async fn filter_map<O: DeserializeOwned, T>(
    file: &File,
    mut map: impl FnMut(O) -> Option<T>,
) -> Result<Vec<T>, Error> {
    let mut pending = file.read(0).await?.to_vec();
    let mut offset = pending.len() as u64;
    let mut mapped = Vec::new();
    loop {
        let parse = async {
            // The node renders the next part meanwhile.
            tokio::task::yield_now().await;
            let parsed = take_objects(&mut pending, |object| mapped.extend(map(object)));
            parsed.map_err(|error| Error::malformed(&file.path, error))
        };
        let (next, ()) = tokio::try_join!(file.read(offset), parse)?;
        if next.is_empty() {
            let is_whole = pending.trim_ascii() == b"]";
            return if is_whole { Ok(mapped) } else { Err(Error::malformed(&file.path, "it ends early")) };
        }
        offset += next.len() as u64;
        pending.extend_from_slice(&next);
    }
}

/// Removes the complete objects from the start of a part of an array.
fn take_objects<O: DeserializeOwned>(text: &mut Vec<u8>, mut visit: impl FnMut(O)) -> serde_json::Result<()> {
    // In a value that it skips, serde_json reports a cut number such as `1.` as a syntax error.
    let may_end_in_number = text.last().is_some_and(|byte| b"+-.eE".contains(byte));
    let mut rest = text.as_slice();
    while let [first, after @ ..] = rest {
        let mut objects = Deserializer::from_slice(rest).into_iter();
        rest = match first {
            b'[' | b',' | b'\n' => after,
            b']' => break,
            _ => match objects.next() {
                Some(Ok(object)) => {
                    visit(object);
                    rest.get(objects.byte_offset()..).unwrap_or_default()
                }
                Some(Err(error)) if !error.is_eof() && !may_end_in_number => return Err(error),
                _ => break,
            },
        };
    }
    *text = rest.to_vec();
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_array_may_be_cut_anywhere() {
        let text = "[{\"a\":\"ä]\\u001b\"},\n{\"b\":[-1.5e+20,null,true]}]\n";
        let mut pending = Vec::new();
        let mut objects = Vec::new();
        for byte in text.bytes() {
            pending.push(byte);
            super::take_objects(&mut pending, |object: serde_json::Value| objects.push(object)).unwrap();
        }
        assert_eq!(objects, serde_json::from_str::<Vec<serde_json::Value>>(text).unwrap());
        assert_eq!(pending, b"]\n");
    }

    #[test]
    fn a_read_may_end_inside_a_skipped_number() {
        let mut pending = Vec::new();
        let mut count = 0;
        for byte in br#"[{"a":-1.5},{"b":{},"c":1e3}]"# {
            pending.push(*byte);
            super::take_objects(&mut pending, |_: serde::de::IgnoredAny| count += 1).unwrap();
        }
        assert_eq!(count, 2);
    }
}
