//! Files as written by Windows, spreadsheets and other programs: each gives the same keys, or is refused.

use std::io::{Cursor, Write as _};

use flate2::Compression;
use flate2::write::GzEncoder;

use super::*;
use crate::cli::lines::LineError;

pub(super) fn options(name: &str) -> FormatOptions {
    FormatOptions {
        format: format_by_name(Path::new(name)),
        is_format_given: false,
        header: None,
        delimiter: None,
        skip_space: false,
        cqlsh_escapes: None,
        encoding: None,
        columns: None,
        has_items: false,
    }
}

pub(super) fn read_keys(
    file: Box<dyn io::Read>,
    is_stream: bool,
    options: &FormatOptions,
) -> Result<Records, FileError> {
    super::read_keys(input::unpack(file, is_stream)?, is_stream, options)
}

/// Keys with their values and the numbers of bad lines, or why the file is refused.
type Read = Result<(Vec<(String, String)>, Vec<u64>), String>;

fn read_as(options: &FormatOptions, bytes: impl Into<Vec<u8>>) -> Read {
    read_up_to(1 << 20, options, bytes)
}

fn read_up_to(size_max: usize, options: &FormatOptions, bytes: impl Into<Vec<u8>>) -> Read {
    let mut records = read_keys(Box::new(Cursor::new(bytes.into())), false, options)
        .map_err(|error| error.to_string())?;
    records.set_size_max(size_max);
    let (mut keys, mut wrong) = (Vec::new(), Vec::new());
    while let Some((line, made)) = records.next().map_err(|error| error.to_string())? {
        match made {
            Ok(line) => {
                let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
                keys.push((text(line.key), text(line.value.unwrap_or_default())));
            }
            Err(_) => wrong.push(line),
        }
    }
    Ok((keys, wrong))
}

fn read(name: &str, bytes: impl Into<Vec<u8>>) -> Read {
    read_as(&options(name), bytes)
}

fn pairs(pairs: &[(&str, &str)]) -> Read {
    Ok((
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
        Vec::new(),
    ))
}

fn utf16(text: &str, is_little: bool) -> Vec<u8> {
    let units = text.encode_utf16();
    units.flat_map(|unit| if is_little { unit.to_le_bytes() } else { unit.to_be_bytes() }).collect()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// The same text in the encodings of different programs.
pub(super) fn savings(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let marked = format!("\u{feff}{text}");
    let (windows, mac) = (text.replace('\n', "\r\n"), text.replace('\n', "\r"));
    vec![
        ("as it is", text.into()),
        ("without a last line end", text.strip_suffix('\n').unwrap().into()),
        ("byte-order mark", marked.clone().into()),
        ("Windows line ends", windows.clone().into()),
        ("old Mac line ends", mac.into()),
        ("blank lines", format!("\n{}\n\n", text.replace('\n', "\n\n")).into()),
        ("UTF-16LE, marked", utf16(&marked, true)),
        ("UTF-16BE, marked", utf16(&marked, false)),
        ("UTF-16LE", utf16(text, true)),
        ("UTF-16BE", utf16(text, false)),
        ("UTF-16LE of Windows", utf16(&format!("\u{feff}{windows}"), true)),
        ("gzip", gzip(text.as_bytes())),
        ("gzip in two parts", [gzip(&text.as_bytes()[..9]), gzip(&text.as_bytes()[9..])].concat()),
        ("gzip of UTF-16LE", gzip(&utf16(&marked, true))),
    ]
}

#[test]
fn formats_are_read_in_any_file_encoding() {
    let expected = pairs(&[("user:1", "Ada \u{e9}\u{4e00}"), ("user:2", "Bob"), ("user:3", "")]);
    for (name, text) in [
        (
            "a.jsonl",
            "{\"key\":\"user:1\",\"value\":\"Ada \u{e9}\u{4e00}\"}\n{\"key\":\"user:2\",\"value\":\"Bob\"}\n\
             {\"key\":\"user:3\",\"value\":\"\"}\n",
        ),
        (
            "a.json",
            "[\n  {\"key\": \"user:1\",\n   \"value\": \"Ada \u{e9}\u{4e00}\"},\n  {\"key\": \"user:2\", \
             \"value\": \"Bob\"},\n{\"key\":\"user:3\",\"value\":\"\"}\n]\n",
        ),
        ("a.tsv", "user:1\tAda \u{e9}\u{4e00}\nuser:2\tBob\nuser:3\t\n"),
        ("a.csv", "user:1,Ada \u{e9}\u{4e00}\nuser:2,Bob\nuser:3,\n"),
        ("b.csv", "Key;Value\nuser:1;\"Ada \u{e9}\u{4e00}\"\nuser:2;Bob\nuser:3;\n"),
        ("c.csv", "key\tvalue\nuser:1\t\"Ada \u{e9}\u{4e00}\"\nuser:2\tBob\nuser:3\t\n"),
    ] {
        for (how, bytes) in savings(text) {
            assert_eq!(read(name, bytes), expected, "{name}: {how}");
        }
    }
}

#[test]
fn file_name_determines_the_format() {
    for (name, format) in [
        ("a.tsv", Format::Tsv),
        ("dir.csv/a.TSV.GZ", Format::Tsv),
        ("a.csv", Format::Csv),
        ("a.CSV.gz", Format::Csv),
        ("a.jsonl", Format::Jsonl),
        ("a.txt", Format::Jsonl),
        ("-", Format::Jsonl),
    ] {
        assert_eq!(format_by_name(Path::new(name)), format, "{name}");
    }
}

#[test]
fn json_objects_may_span_lines_or_be_in_an_array() {
    let expected = pairs(&[("a", "1"), ("b", "}{\"")]);
    for text in [
        r#"[{"key":"a","value":"1"},{"key":"b","value":"}{\""}]"#,
        "{\n  \"key\": \"a\",\n  \"value\": \"1\"\n}\n{\n  \"key\": \"b\",\n  \"value\": \"}{\\\"\"\n}\n",
        r#"{"key":"a","value":"1"}{"key":"b","value":"}{\""}"#,
        "{\"key\":\"a\",\"value\":\"1\"},\n{\"key\":\"b\",\"value\":\"}{\\\"\"}",
        "\u{1e}{\"key\":\"a\",\"value\":\"1\"}\n\u{1e}{\"key\":\"b\",\"value\":\"}{\\\"\"}\n",
    ] {
        assert_eq!(read("a.json", text), expected, "{text}");
    }
    assert_eq!(read("a.json", "[]"), pairs(&[]));
    let wrong = |text: &str| read("a.json", text).unwrap().1;
    assert_eq!(
        wrong("[{\"key\":\"a\",\"value\":\"1\"},\n{\"key\":\"b\",\"value\":\"2\"}"),
        [1],
        "cut off"
    );
    assert_eq!(wrong("[\n{\"key\":\"a\",\"value\":\"1\"},\n{\"key\":\"b\",\"va"), [3], "cut off");
    assert_eq!(
        wrong("[\n\"a\",\n{\"key\":\"b\",\"value\":\"un\n{\"key\":\"a\",\"value\":\"1\"}]"),
        [2, 3]
    );
}

#[test]
fn invalid_line_is_reported() {
    let good = "{\"key\":\"a\",\"value\":\"1\"}";
    let (keys, wrong) =
        read("a.jsonl", format!("not json\n{good}\n{{\"key\":\"b\"\n{good}\n\u{feff}{good}"))
            .unwrap();
    assert_eq!((keys.len(), wrong), (3, vec![1, 3]));
    let (keys, wrong) = read("a.jsonl", format!("{{\"key\":\"cut\n{good}\n")).unwrap();
    assert_eq!((keys.len(), wrong), (1, vec![1]));
    let garbage = [good.as_bytes(), b"\n\xff\xfe garbage\n", good.as_bytes()].concat();
    assert_eq!(read("a.jsonl", garbage).unwrap().1, [2]);
    assert_eq!(read("a.csv", "a:1,1\nb:2\nc:3,1,2\nd:4,4\n").unwrap().1, [2, 3]);
}

#[test]
fn tsv_treats_quotes_headers_and_raw_bytes_as_data() {
    let text = b"key\tvalue\n\"a\"\t\"x, y\"\nb\t\\tc\xff\nc\td\re\n";
    let expected =
        pairs(&[("key", "value"), ("\"a\"", "\"x, y\""), ("b", "\tc\u{fffd}"), ("c", "d\re")]);
    assert_eq!(read("a.tsv", text), expected);
    assert_eq!(read("a.tsv", "a\tb\rc"), pairs(&[("a", "b\rc")]));
    // Unless `--format csv` is given.
    let spreadsheet = FormatOptions { format: Format::Csv, ..options("a.tsv") };
    let text = "key\tvalue\n\"a\"\t\"x,\ty\"\n";
    assert_eq!(read_as(&spreadsheet, text), pairs(&[("a", "x,\ty")]));
}

#[test]
fn spreadsheet_csv_is_parsed() {
    for (text, expected) in [
        ("a:1,\"x, \"\"y\"\"\r\nz\"\r\nb:2,2", vec![("a:1", "x, \"y\"\r\nz"), ("b:2", "2")]),
        ("sep=;\nkey;value\na;1\n", vec![("a", "1")]),
        ("Users of today\n\nkey,value,comment\na,1,good\n,,\n", vec![("a", "1")]),
        ("a:1,1\n   \nb:2,2\n", vec![("a:1", "1"), ("b:2", "2")]),
        ("value,key\n1,a\n", vec![("a", "1")]),
        ("key, value, ttl\na, 1, 12h\nb,  2, \n", vec![("a", "1"), ("b", " 2")]),
        ("key,value,ttl\na, 1, \n", vec![("a", " 1")]),
        ("a:1,1,,\nb:2,2,,\n,,,\n", vec![("a:1", "1"), ("b:2", "2")]),
        ("key,value_base64\na,MQ==\n", vec![("a", "1")]),
        ("key,value,value_base64\na,,MQ==\nb,,\n", vec![("a", "1"), ("b", "")]),
        ("apple,red\nbanana,yellow\n", vec![("apple", "red"), ("banana", "yellow")]),
        ("\"{\"\"a\"\":1}\",5\" pipe\n", vec![("{\"a\":1}", "5\" pipe")]),
    ] {
        assert_eq!(read("a.csv", text), pairs(&expected), "{text}");
    }
    let expiring = read_keys(
        Box::new(Cursor::new(
            "key,value,ttl,expires_at\na,1,12h,\nb,1,,2024-01-02T00:00:00Z\nc,1,,\n",
        )),
        false,
        &options("a.csv"),
    );
    let mut expiring = expiring.unwrap();
    let mut expiry = || expiring.next().unwrap().unwrap().1.unwrap().expiry;
    assert_eq!(expiry(), Expiry::After("12h".parse().unwrap()));
    assert_eq!(expiry(), Expiry::At(86_400_000));
    assert_eq!(expiry(), Expiry::Default);
}

#[test]
fn rows_are_numbered_by_their_first_line() {
    let text = "a:1,\"1\n2\"\n\nb:2,1,2,3\r\nc:3,3\r\n\r\nd:4\n".to_owned() + &"e:5,5\n".repeat(20);
    assert_eq!(read("a.csv", text.clone()).unwrap().1, [4, 7]);
    let crazy = text + "f,\"x\"y\ng,1\nh,\"never closed\ni,1\n";
    assert_eq!(read("a.csv", crazy).unwrap().1, [4, 7, 28, 30]);
}

#[test]
fn redis_cli_output_is_distinguished_from_csv() {
    let text = "\"user:1\",\"{\\\"name\\\":\\\"Ada\\\"}\"\n\"user:2\",\"\\xc3\\xa9\\n\"\n";
    let expected = pairs(&[("user:1", "{\"name\":\"Ada\"}"), ("user:2", "\u{e9}\n")]);
    assert_eq!(read("a.csv", text), expected);
    let unclear = "\"a\",\"C:\\\\new\"\n";
    assert!(read("a.csv", unclear).unwrap_err().contains("--format"));
    let redis = FormatOptions { format: Format::Redis, ..options("a.csv") };
    assert_eq!(read_as(&redis, unclear), pairs(&[("a", "C:\\new")]));
    // A hash, in the reply of HGETALL.
    assert_eq!(read_as(&redis, "\"a\",\"1\",\"b\",\"2\""), pairs(&[("a", "1"), ("b", "2")]));
}

#[test]
fn unsupported_file_is_refused_with_its_type_and_a_remedy() {
    let latin =
        |text: &str| text.chars().map(|c| u8::try_from(u32::from(c)).unwrap()).collect::<Vec<u8>>();
    let tar = [vec![b'a'; 257], b"ustar".to_vec()].concat();
    let cases: Vec<(&str, Vec<u8>, &str, &str)> = vec![
        ("a.csv", b"PK\x03\x04\x14\0\x06\0[Content_Types].xml".to_vec(), "xlsx", "CSV"),
        ("a.jsonl", b"PK\x03\x04\x14\0\0\0a.jsonl".to_vec(), "ZIP", "unzip"),
        ("a.tsv", b"\x28\xb5\x2f\xfd\0\0".to_vec(), "zstd", "zstd -dc"),
        ("a.jsonl", b"PAR1\x15\x04\x15\0".to_vec(), "Parquet", "JSON lines"),
        ("a.xls", b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1".to_vec(), "xls", "CSV"),
        ("a.jsonl", b"\xff\xfe\0\0{\0\0\0".to_vec(), "UTF-32", "UTF-8"),
        ("a.tgz", gzip(&tar), "tar", "tar -xOf"),
        ("a.jsonl", latin("{\"key\":\"a\",\"value\":\"Jos\u{e9}\"}\n"), "line 1", "--encoding"),
        ("a.json", latin("[\n{\"key\":\"a\",\"value\":\"Jos\u{e9}\"}]\n"), "line 2", "--encoding"),
        ("a.csv", latin("a:1,1\nb:2,Jos\u{e9}\n"), "line 2", "--encoding"),
        ("a.csv", b"a\0b,c\n".to_vec(), "binary", ""),
        (
            "a.jsonl",
            (0..20_000u32).map(|n| ((n * n) >> 3).to_le_bytes()[0]).collect(),
            "binary",
            "",
        ),
        ("-", b"user:1,Ada\nuser:2,Bob\n".to_vec(), "no JSON", "--format csv"),
        ("a.json", b"<html><body>404</body></html>".to_vec(), "HTML", ""),
        ("a.csv", b"id,name\nuser:1,Ada\n".to_vec(), "header row", "--header"),
        ("a.csv", b"Our users,\n,\nuser:1,Ada\n".to_vec(), "header row", "--header"),
        (
            "a.csv",
            b"a:1;1,5\nb:2;2,5\n".to_vec(),
            "more than one possible separator",
            "--delimiter",
        ),
        ("a.csv", b"a:1,1,x\nb:2,2,y\n".to_vec(), "3 columns", "header row"),
        ("a.csv", b"a:1\nb:2\n".to_vec(), "single column", ""),
        ("a.csv", b"a:1,\"1\nb:2,2\n".to_vec(), "line 1: a quote", ""),
    ];
    for (name, bytes, cause, remedy) in cases {
        let why = read(name, bytes).expect_err(cause);
        assert!(why.contains(cause) && why.contains(remedy), "{name}: {cause}: {why}");
    }
    let latin_1 = FormatOptions { encoding: Encoding::for_label(b"latin1"), ..options("a.csv") };
    assert_eq!(read_as(&latin_1, latin("a:1,Jos\u{e9}\n")), pairs(&[("a:1", "Jos\u{e9}")]));
    let titled = FormatOptions { header: Some(Header::Yes), ..options("a.csv") };
    assert_eq!(read_as(&titled, "id,name\nuser:1,Ada\n"), pairs(&[("user:1", "Ada")]));
    let german = FormatOptions { delimiter: Some(b';'), ..options("a.csv") };
    assert_eq!(read_as(&german, "a:1;1,5\n"), pairs(&[("a:1", "1,5")]));
}

#[test]
fn damaged_files_give_an_error_and_no_wrong_data() {
    let text = "{\"key\":\"a\",\"value\":\"\u{e9}\"}\n".repeat(100_000);
    let packed = gzip(text.as_bytes());
    let error = read("a.jsonl", &packed[..packed.len() / 2]).unwrap_err();
    assert!(!error.is_empty());
    let mut wide = utf16(&text, true);
    let half = (wide.len() / 2) & !1;
    wide[half..half + 2].copy_from_slice(&[0, 0xd8]);
    assert!(read("a.jsonl", wide).unwrap_err().contains("damaged"));
}

#[test]
fn first_value_longer_than_the_sample_is_read() {
    let long = "\u{e9},\n\"\"".repeat(500_000);
    let table = format!("\u{feff}\"a;1\";\"{long}\"\nb;2\n");
    let (keys, wrong) = read_up_to(16 << 20, &options("a.csv"), table).unwrap();
    assert_eq!((keys.len(), wrong), (2, vec![]));
    assert!(keys[0].0 == "a;1" && keys[0].1 == long.replace("\"\"", "\""));
    let line = format!("{{\"key\":\"a\",\"value\":\"{}\"}}\n{{}}\n", "\u{e9}".repeat(2_000_000));
    assert_eq!(read_up_to(16 << 20, &options("a.jsonl"), line).unwrap().1, [2]);
}

#[test]
fn oversized_input_is_skipped_without_buffering() {
    let long = "x".repeat(3 << 20);
    let good = "{\"key\":\"a\",\"value\":\"1\"}";
    let lines = format!("{good}\n{{\"key\":\"b\",\"value\":\"{long}\"}}\n{good}\n");
    let array = format!("[{good},\n{{\"key\":\"b\",\"value\":\"{long}\"}},\n{good}]");
    let table = format!("a:1,1\nb:2,{long}\na:1,1\n");
    let quoted = format!("a:1,1\nb:2,\"{long}\"\na:1,1\n");
    for (name, text) in [("a.jsonl", lines), ("a.json", array), ("a.csv", table), ("a.csv", quoted)]
    {
        let (keys, wrong) = read_up_to(1 << 20, &options(name), text).unwrap();
        assert_eq!((keys.len(), wrong), (2, vec![2]), "{name}");
    }
}

#[test]
fn worst_failure_determines_the_exit_code() {
    let mut tally = Tally::default();
    assert_eq!(tally.exit(), Exit::Success);
    tally.fail(1, Exit::Usage, "bad");
    assert_eq!(tally.exit(), Exit::Usage);
    tally.count(2, Err(Error::NoNamespace { name: "x".into() }));
    assert_eq!(tally.exit(), Exit::NotStarted);
    tally.fail(3, Exit::MayBeApplied, "doubt");
    tally.count(4, Ok(Written::default()));
    assert_eq!((tally.exit(), tally.written, tally.failed), (Exit::MayBeApplied, 1, 3));
}

/// The warnings for a CSV or TSV text from a pipe.
fn warnings_of(options: &FormatOptions, text: &str) -> String {
    match form::form_of(text.as_bytes(), false, options) {
        Ok(form) => form.warnings().iter().map(|warning| format!("{warning}\n")).collect(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn titles_are_reported_and_the_advice_skips_all_of_them() {
    let advised = FormatOptions { header: Some(Header::Yes), ..options("a.csv") };
    for (name, text) in [
        ("a.csv", "id,name\n1,Ada\n"),
        ("a.csv", "My report,\nid,name\n1,Ada\n"),
        ("a.csv", "My report,\n,\nSecond line,\nnumber,person\n1,Ada\n"),
        ("a.csv", "Users,\nExported,2026-01-01\nid,name\n1,Ada\n"),
        ("a.csv", "exported,2026-01-01\nvalue,key\nAda,1\n"),
        ("a.csv", "exported,2026-01-01,noon\nkey,ttl,value\n1,,Ada\n"),
        ("a.tsv", "Report\t\n1\tAda\n"),
        ("a.tsv", "Report\t\nid\tname\n1\tAda\n"),
    ] {
        assert!(warnings_of(&options(name), text).contains("--header yes"), "{text}");
        assert_eq!(read_as(&advised, text), pairs(&[("1", "Ada")]), "{text}");
    }
    assert!(warnings_of(&advised, "My report,\nid,name\n1,Ada\n").contains("lines 1 to 2"));
    assert_eq!(read_as(&advised, "id,\nAda,\nBob,1\n"), pairs(&[("Ada", ""), ("Bob", "1")]));
    assert_eq!(warnings_of(&options("a.csv"), "user:1,\nuser:2,Ada\n"), "");
}

fn with_header(name: &str, header: &str) -> FormatOptions {
    FormatOptions { header: Some(header.parse().unwrap()), ..options(name) }
}

#[test]
fn doubtful_rows_are_reported_and_a_line_count_is_exact() {
    for (text, header, warning, lines, keys) in [
        ("Users report\nalice,admin\nu2,dev\n", "yes", "`alice,admin`", "1", "alice u2"),
        ("Report 1,2026\nnumber,person\n1,Ada\n", "yes", "--header 2", "2", "1"),
        ("u1,Ada\nu2,Bob\n", "yes", "`u1,Ada`", "no", "u1 u2"),
        ("u1,Ada\nkey,value\nu3,Cy\n", "yes", "`u1,Ada`", "0", "u1 key u3"),
        ("u0\nkey,value\nu1,Ada\n", "yes", "`u0`", "2", "u1"),
        ("Users\nttl,value,key\ntime,text,text\n,Ada,u1\n", "yes", "`Users`", "3", "u1"),
    ] {
        let warned = warnings_of(&with_header("a.csv", header), text);
        assert!(warned.contains(warning), "{text}: {warned}");
        let exact = with_header("a.csv", lines);
        assert_eq!(warnings_of(&exact, text), "", "{text}");
        let (found, invalid) = read_as(&exact, text).unwrap();
        let found: Vec<String> = found.into_iter().map(|(key, _)| key).collect();
        assert_eq!((found.join(" "), invalid), (keys.to_owned(), vec![]), "{text}");
    }
    assert!(warnings_of(&options("a.csv"), "u0\nkey,value\nu1,Ada\n").contains("`u0`"));
    assert_eq!(warnings_of(&with_header("a.csv", "yes"), "first,last\nada,lovelace\n"), "");
}

#[test]
fn data_in_a_column_without_a_name_is_reported() {
    let (keys, invalid) = read("a.csv", "key,value,\nu1,Smith, John\nu2,b,\n").unwrap();
    assert_eq!((keys, invalid), (vec![("u2".to_owned(), "b".to_owned())], vec![2]));
    let indexed = ",key,value\n0,a,1\n";
    assert_eq!(read("a.csv", indexed), pairs(&[("a", "1")]));
    assert!(warnings_of(&options("a.csv"), indexed).contains("column 1, which has no name"));
    assert_eq!(read("a.csv", "key, value, \na, 1, \n"), pairs(&[("a", "1")]));
}

#[test]
fn tsv_options_keep_escapes_and_other_separators() {
    let text = "id\tname\nu1\t a\\nb,c\nu2\t d,e\n";
    assert!(warnings_of(&options("a.tsv"), text).contains("use --header yes to"));
    let headed = with_header("a.tsv", "yes");
    assert!(warnings_of(&headed, text).contains("use --skip-space to"));
    let advised = FormatOptions { skip_space: true, ..headed };
    assert_eq!(warnings_of(&advised, text), "");
    assert_eq!(read_as(&advised, text), pairs(&[("u1", "a\nb,c"), ("u2", "d,e")]));
}

#[test]
fn padded_titles_above_a_named_header_are_skipped_with_a_warning() {
    let text = "Users,,\nExported,2026-01-01,\nkey,ttl,value\n1,,Ada\n";
    assert_eq!(read("a.csv", text), pairs(&[("1", "Ada")]));
    assert!(warnings_of(&options("a.csv"), text).contains("lines 1 to 3"));
}

#[test]
fn header_that_resembles_its_data_is_recognized_by_its_first_name() {
    let text = "Report,\nQ3,\nname,city\nada,London\n";
    let advised = FormatOptions { header: Some(Header::Yes), ..options("a.csv") };
    assert!(warnings_of(&options("a.csv"), text).contains("the first 3 rows"));
    assert_eq!(read_as(&advised, text), pairs(&[("ada", "London")]));
    let settings = "Setting,Choice\nname,ada\nage,36\n";
    assert_eq!(read_as(&advised, settings), pairs(&[("name", "ada"), ("age", "36")]));
    let countries = "code,country\nFR,France\nDE,Germany\n";
    assert!(warnings_of(&options("a.csv"), countries).contains("--header yes"));
    assert_eq!(warnings_of(&options("a.csv"), "name,Ada\ncity,London\n"), "");
}

#[test]
fn spaces_before_values_are_reported_below_a_named_header() {
    let text = "key,ttl,value\na,, 1\nb,, 2\n";
    let advised = FormatOptions { skip_space: true, ..options("a.csv") };
    assert!(warnings_of(&options("a.csv"), text).contains("--skip-space"));
    assert_eq!(warnings_of(&advised, text), "");
    assert_eq!(read_as(&advised, text), pairs(&[("a", "1"), ("b", "2")]));
}

#[test]
fn duplicate_column_is_refused_unless_it_is_ignored() {
    assert!(read("a.csv", "key,value,Value\na,1,2\n").unwrap_err().contains("named `value`"));
    assert_eq!(read("a.csv", "key,value,note,note,,\na,1,x,y,,\n"), pairs(&[("a", "1")]));
}

/// The message for the first invalid row.
fn first_error(options: &FormatOptions, text: &'static str) -> String {
    let mut records = read_keys(Box::new(Cursor::new(text)), true, options).unwrap();
    let mut rows = std::iter::from_fn(|| records.next().unwrap());
    rows.find_map(|(_, line)| line.err()).unwrap().to_string()
}

#[test]
fn invalid_row_reports_the_lines_that_it_includes() {
    let error = |text| first_error(&options("a.csv"), text);
    assert!(error("a,1\nb,\"oops\nc,3\nd,\"x\"\ne,5\n").contains("up to line 4 "));
    assert!(error("a,1\r\nb,\"oops\r\nc,3\r\n").contains("up to line 3 "));
    assert!(!error("a,1\nb,\"oops\n").contains("up to line"));
}

#[test]
fn space_before_a_quote_is_reported_instead_of_extra_columns() {
    let spaced = FormatOptions { skip_space: true, ..options("a.csv") };
    let advice = LineError::QuoteAfterSpace.to_string();
    assert_eq!(first_error(&spaced, "b, 1\na, \"x, y\"\n"), advice);
    assert!(read_as(&spaced, "a, \"x, y\"\n").unwrap_err().contains(&advice));
}

fn explicit_csv() -> FormatOptions {
    FormatOptions { is_format_given: true, ..options("a.csv") }
}

#[test]
fn csv_options_and_header_rows_rule_out_redis_cli_output() {
    let text = "key,value\na,\"say \\\"hi\\\"\"\nb,NULL\n";
    for given in [options("a.csv"), explicit_csv(), with_header("a.csv", "yes")] {
        assert_eq!(read_as(&given, text), Ok((vec![("b".into(), "NULL".into())], vec![2])));
        let path = "key,value\na,\"C:\\temp\\new\"\n";
        assert_eq!(read_as(&given, path), pairs(&[("a", "C:\\temp\\new")]));
    }
    let comma = FormatOptions { delimiter: Some(b','), ..explicit_csv() };
    for given in [comma, with_header("a.csv", "no")] {
        assert_eq!(read_as(&given, r#""a","\xff""#), pairs(&[("a", r"\xff")]));
    }
}

#[test]
fn explicit_csv_decodes_only_a_dump_that_cannot_be_csv() {
    let read = |text: &str| read_as(&explicit_csv(), text);
    assert_eq!(read(r#""a","C:\temp\new""#), pairs(&[("a", r"C:\temp\new")]));
    assert_eq!(read(r#"a,"C:\x86\bin""#), pairs(&[("a", r"C:\x86\bin")]));
    assert_eq!(read(r#""a","say \"hi\"""#), pairs(&[("a", "say \"hi\"")]));
    for dump in [r#""a","\xc3\xa9""#, r#""a","1","b","2""#] {
        assert!(read(dump).unwrap_err().contains("--format redis"), "{dump}");
    }
}

#[test]
fn detected_redis_cli_output_is_reported() {
    let paths: &[u8] = b"\"Setting\",\"Path\"\r\n\"bin\",\"tools\\x86\\release\"\r\n";
    let quotes: &[u8] = br#""7","Ada \"A\"","London","UK""#;
    for (flags, text) in [("", paths), ("", quotes), ("--format csv", quotes)] {
        let (keys, messages) = import_with("a.csv", flags, text);
        assert!(messages.contains("use --delimiter , to"), "{flags}: {messages}");
        assert_eq!(import_with("a.csv", "--format redis", text), (keys, String::new()));
    }
    let (keys, messages) = import_with("a.csv", "--delimiter ,", paths);
    assert_eq!(keys, r"Setting=Path bin=tools\x86\release");
    assert!(!messages.contains("redis"), "{messages}");
}

#[test]
fn rows_with_values_above_a_header_are_not_called_titles() {
    for (name, separator) in [("a.csv", ","), ("a.tsv", "\t")] {
        for text in ["u:1,Ada\nu:2,Bob\nkey,value\nu:3,Cy\n", "Ada,1\nBob,2\nid,name\nCy,3\n"] {
            let (keys, messages) = import_with(name, "", Cursor::new(text.replace(',', separator)));
            assert_eq!(keys.split(' ').count(), 4, "{name}: {keys}");
            assert!(
                messages.contains("remove line 3") && !messages.contains("title"),
                "{messages}"
            );
        }
    }
}

#[test]
fn wide_table_is_refused_alike_with_and_without_quotes() {
    let quoted = "\"id\",\"name\",\"email\",\"city\"\n\"1\",\"Ada\",\"a@x\",\"Rome\"\n";
    let why = read("a.csv", quoted.replace('"', "")).unwrap_err();
    assert!(why.contains("4 columns") && !why.contains("redis"), "{why}");
    assert_eq!(read("a.csv", quoted).unwrap_err(), why);
    assert_eq!(read("a.csv", quoted.replace(',', ";")).unwrap_err(), why);
}

#[test]
fn tsv_header_can_name_the_value_column_first() {
    let text = "Value\tkey\r\na\\tb\tu1\r\n\tu2\r\n";
    for header in ["1", "yes"] {
        let found = read_as(&with_header("a.tsv", header), text);
        assert_eq!(found, pairs(&[("u1", "a\tb"), ("u2", "")]), "{header}");
    }
    let spaced = FormatOptions { skip_space: true, ..with_header("a.tsv", "1") };
    assert_eq!(read_as(&spaced, "value\t key\n a\t u1\n"), pairs(&[("u1", " a")]));
    assert_eq!(read("a.tsv", "value\tkey\na\tu1\n"), pairs(&[("value", "key"), ("a", "u1")]));
}

/// Reads a file with the options of a command line. The namespace `items` has ordered items. Returns the keys as
/// `key=value` or `key=item=value`, and all messages.
fn import_with(name: &str, flags: &str, input: impl io::Read + 'static) -> (String, String) {
    use clap::{Args as _, FromArgMatches as _};
    let words = [vec!["import".to_owned(), name.to_owned()], shlex::split(flags).unwrap()].concat();
    let parser = ImportArguments::augment_args(clap::Command::new("import"));
    let matches = parser.try_get_matches_from(words).unwrap();
    let arguments = ImportArguments::from_arg_matches(&matches).unwrap();
    let options = FormatOptions {
        has_items: arguments.namespace.ns == "items",
        ..FormatOptions::of(&arguments)
    };
    let mut records = match read_keys(Box::new(input), name == "-", &options) {
        Ok(records) => records,
        Err(error) => return (String::new(), error.to_string()),
    };
    let mut messages: Vec<String> = records.warnings.iter().map(Warning::to_string).collect();
    let mut keys = Vec::new();
    while let Some((_, line)) = records.next().unwrap() {
        messages.extend(std::iter::from_fn(|| records.next_warning()).map(|it| it.to_string()));
        match line {
            Ok(Line { key, item, value, .. }) => {
                keys.push(
                    Vec::from_iter([Some(key), item, value].into_iter().flatten()).join(&b'='),
                );
            }
            Err(error) => messages.push(error.to_string()),
        }
    }
    messages.extend(std::iter::from_fn(|| records.next_warning()).map(|it| it.to_string()));
    (String::from_utf8_lossy(&keys.join(&b' ')).into_owned(), messages.join("\n"))
}

#[test]
fn advised_options_import_the_intended_keys_without_a_message() {
    const AS_CSV: &str = "--format excel-tsv";
    let cases: &[(&str, &[u8], &str, &str)] = &[
        ("a.tsv", b"k1\t\"x\ny\tz\"\nk2\t2\n", AS_CSV, "k1=x\ny\tz k2=2"),
        ("a.tsv", b"k1\t\"\"\"x\"\" y\r\nz\"\r\n", AS_CSV, "k1=\"x\" y\r\nz"),
        ("a.tsv", b"k1\t\"x, y\"\n", AS_CSV, "k1=x, y"),
        ("a.tsv", b"k1\tC:\\Users\n", AS_CSV, "k1=C:\\Users"),
        ("a.tsv", b"k1\tv\t1h\n", "--columns key,value,ttl", "k1=v"),
        ("a.csv", b"k1,v,1h\nk2,w,\nk3,x,1h\n", "--columns key,value,ttl", "k1=v k2=w k3=x"),
        ("a.csv", b"k1;i;v\n", "--columns key,item,value", "k1=i=v"),
        ("a.tsv", b"k1\tC:\\temp\\new\n", AS_CSV, "k1=C:\\temp\\new"),
        ("a.tsv", b"k1\tv\r\r\nk2\tw\r\r\n", AS_CSV, "k1=v k2=w"),
        ("a.tsv", b"key\tvalue\nk1\tv\n", "--header yes", "k1=v"),
        ("a.tsv", b"key\tvalue\n", "--header yes", ""),
        ("a.tsv", b"k1\t v\n", "--skip-space", "k1=v"),
        ("a.csv", b"k1|1,5\nk2|2,5\n", "--delimiter '|'", "k1=1,5 k2=2,5"),
        ("a.csv", b"k1|1,5\nk2|2,5\n", "--delimiter ','", "k1|1=5 k2|2=5"),
        ("a.csv", b"k1\t1,5\n", "--delimiter tab", "k1=1,5"),
        ("a.csv", b"k1;1,5\nk2;2\n", "--delimiter ';'", "k1=1,5 k2=2"),
        ("a.csv", b"id,name\nk1,v\n", "--header yes", "k1=v"),
        ("a.csv", b"id,name\nk1,v\n", "--header no", "id=name k1=v"),
        ("a.csv", b"k1,\xe9\n", "--encoding windows-1252", "k1=\u{e9}"),
        ("a.csv", br#""k1","a\nb""#, "--format redis", "k1=a\nb"),
        ("a.csv", br#""k1","a\nb""#, "--format csv", "k1=a\\nb"),
        ("a.txt", b"k1,v\n", "--format csv", "k1=v"),
    ];
    for &(name, text, advice, expected) in cases {
        let (_, messages) = import_with(name, "", text);
        assert!(messages.contains(advice), "{advice}: {messages}");
        let followed = import_with(name, advice, text);
        assert_eq!(followed, (expected.to_owned(), String::new()), "{messages}");
    }
}

#[test]
fn column_named_key_is_the_key_and_other_field_names_are_reported() {
    for (name, separator) in [("a.csv", ","), ("a.tsv", "\t")] {
        for (header, keys, message) in [
            ("name,key", "b=a", "reading column 2 as the key"),
            ("person, KEY", "b=a", "reading column 2 as the key"),
            ("value,label", "a=b", "the column `value` is read as the key"),
            ("key,ttl", "a=b", "the column `ttl` is read as the value"),
        ] {
            let text = || Cursor::new(format!("{header}\na,b\n").replace(',', separator));
            assert!(import_with(name, "", text()).1.contains("--header yes"), "{name}: {header}");
            for flags in ["--header yes", "--header 1"] {
                let (found, messages) = import_with(name, flags, text());
                assert!(
                    found == keys && messages.contains(message),
                    "{header}: {found}: {messages}"
                );
            }
        }
    }
    let plain = import_with("a.csv", "--header yes", &b"name,version\na,b\n"[..]);
    assert_eq!(plain, ("a=b".to_owned(), String::new()));
}

#[test]
fn artifacts_are_reported_once_even_beyond_the_sample() {
    let filler = format!("k,{}\n", "v".repeat(input::SAMPLE_SIZE / 16)).repeat(17);
    for (row, message) in [
        ("Key,Value", "repeats the header row"),
        ("# note,x", "looks like a comment"),
        ("k1 ,v", "ends with a space"),
        ("k1\u{a0},v", "ends with a space"),
        ("'k1','v'", "single quotes"),
        ("1.23457E+15,v", "has rounded"),
        ("k1,=\"007\"", "formula"),
        ("Total,1234", "spreadsheet total"),
    ] {
        for (name, separator) in [("a.csv", ","), ("a.tsv", "\t")] {
            let text = format!("key,value\n{filler}{row}\n{row}\n").replace(',', separator);
            let (_, messages) = import_with(name, "--header 1", Cursor::new(text));
            assert!(messages.starts_with("line 19: ") && messages.contains(message), "{messages}");
            assert_eq!(messages.lines().count(), 1, "{messages}");
        }
    }
    let ordinary = &b"k1\t\"Hello\" she wrote\nk2\t5\" pipe\nk3\tC:\\\\temp\n#4\t1E+10\n"[..];
    assert_eq!(import_with("a.tsv", "", ordinary).1, "");
}

#[test]
fn doubtful_expiry_times_and_joined_rows_are_reported() {
    for (name, text, message) in [
        ("a.csv", "key,value,ttl\nk1,v,1m\nk2,v,5M\n", "line 3: the TTL is read as months"),
        ("a.jsonl", r#"{"key":"k","value":"v","expires_at":"2025-01-01 00:00"}"#, "in the past"),
        ("a.csv", "key,value\nk1,\"5\nk2,b\nk3,7\"\n", "line 2: the value spans several lines"),
        ("a.tsv", "k1\tCORP\\nancy\n", "account name"),
    ] {
        let (_, messages) = import_with(name, "", text.as_bytes());
        assert!(messages.contains(message) && messages.lines().count() == 1, "{messages}");
    }
    let ordinary = "key,value,ttl\nk1,\"1 High Street\nNew York, NY\",30d\nk2,v,0s\n";
    assert_eq!(import_with("a.csv", "", ordinary.as_bytes()).1, "");
}

#[test]
fn ttl_below_a_millisecond_is_not_reported_as_months() {
    let text = "key,value,ttl\nk1,v,100us\nk2,v,500ns\n";
    assert_eq!(import_with("a.csv", "", text.as_bytes()).1, "");
}

#[test]
fn titles_from_a_slow_pipe_do_not_determine_the_format() {
    let pipe = io::Read::chain(&b"Report\n"[..], &b"value;key\nv;k1\n"[..]);
    assert_eq!(import_with("-", "--format csv --header 2", pipe), ("k1=v".into(), String::new()));
}

#[test]
fn tables_with_padding_or_further_columns_are_imported() {
    for (name, flags, text, keys, message) in [
        ("a.tsv", "", "k1\tv\t\r\nk2\t\t\t\n", "k1=v k2=", ""),
        ("a.tsv", "--header 1", "value\tkey\t\nv\tk1\t\n", "k1=v", ""),
        (
            "a.tsv",
            "",
            "key\tvalue\tttl\nk1\ta\\tb\t1h\nk2\t5\" pipe\t\n",
            "k1=a\tb k2=5\" pipe",
            "",
        ),
        ("a.tsv", "", "key\tvalue_base64\nk1\tdg==\n", "k1=v", ""),
        ("a.tsv", "--ns items", "item\tkey\tvalue\n1\tk\tv\n", "k=1=v", ""),
        ("a.tsv", "--ns items", "k\t1\ta\\nb\t\n", "k=1=a\nb", "key, item and value"),
        ("a.csv", "--ns items", "k,1,v\nk,2,\"w, x\"\n", "k=1=v k=2=w, x", "key, item and value"),
        ("a.csv", "--columns -,key,value --header yes", "no,id,name\n1,k1,v\n", "k1=v", ""),
        ("a.csv", "--columns -,key,value", "no,id,name\n1,k1,v\n", "", "--header yes"),
        ("a.csv", "", "Title\nk1,a,b\nk2,c,d\n", "", "3 columns"),
        ("a.csv", "", "k1,a;x,b\nk2,c;y,d\n", "k1,a=x,b k2,c=y,d", "--delimiter ','"),
        ("a.tsv", "--ns items", "k,1,v\n", "", "--format csv"),
        // As a spreadsheet saves them.
        ("a.tsv", "", "k1\t\"x\ny\"\r\nk2\ta\\b\r\n", "k1=x\ny k2=a\\b", "from a spreadsheet"),
        (
            "a.tsv",
            "",
            "key\tvalue\tttl\nk1\t\"a \"\"b\"\"\"\t\n",
            "k1=a \"b\"",
            "from a spreadsheet",
        ),
        ("a.tsv", "", "key\tvalue\tttl\nk1\tC:\\Users\t\n", "k1=C:\\Users", "from a spreadsheet"),
        ("a.tsv", "--format tsv", "key\tvalue\tttl\nk1\t\"a\"\t\n", "k1=\"a\"", "in quotes"),
    ] {
        let (found, messages) = import_with(name, flags, text.as_bytes());
        assert_eq!(found, keys, "{text}: {messages}");
        assert!(
            messages.contains(message) && messages.is_empty() == message.is_empty(),
            "{text}: {messages}"
        );
    }
    for list in ["key,item", "key,value,value", "key,value,name", ""] {
        assert!(list.parse::<ColumnList>().is_err(), "{list}");
    }
}

#[test]
fn quoted_csv_with_backslashes_is_not_read_as_redis_cli_output() {
    for (text, keys) in [
        (r#""bin","C:\tools\x64\release""#, r"bin=C:\tools\x64\release"),
        (r#""blob","\x48656c6c6f""#, r"blob=\x48656c6c6f"),
        ("\"value\",\"key\"\n\"\\xff\",\"k\"\n", r"k=\xff"),
    ] {
        assert_eq!(import_with("a.csv", "", text.as_bytes()), (keys.to_owned(), String::new()));
    }
}

#[test]
fn stored_headers_footers_and_rounded_keys_are_reported() {
    for (text, message) in [
        ("first,last\nada,lovelace\n", "--header yes"),
        ("userId,E-Mail\nada,a@b\n", "--header yes"),
        ("Part-No,Weight (kg)\nA-1,5\nA-2,7\n", "--header yes"),
        ("k1,1\nk2,2\ntotal,3\n", "line 3: the row looks like a spreadsheet total"),
        ("k1,1\nEast Total,1\nk2,2\n", "line 2: the row looks like a spreadsheet total"),
        ("k1,1\nk2,2\nGenerated on 2026-01-01,\n", "line 3: the last row looks like a footer"),
        ("k1,1\n1.234568e+17,2\n", "has rounded"),
        ("4111111111111110,a\n4222222222222220,b\n", "15th digit"),
        ("k1,1\ntotal,2\nk2,3\n", ""),
        ("4111111111111110,a\n4222222222222220,b\n4333333333333333,c\n", ""),
        ("1767225600000000,a\n1767225601000000,b\n", ""),
    ] {
        for (name, separator) in [("a.csv", ","), ("a.tsv", "\t")] {
            let file = || Cursor::new(text.replace(',', separator));
            let (keys, messages) = import_with(name, "", file());
            assert!(!keys.is_empty() && messages.contains(message), "{text}: {messages}");
            assert_eq!(messages.is_empty(), message.is_empty(), "{text}: {messages}");
            if message == "--header yes" {
                assert_eq!(import_with(name, message, file()).1, "", "{text}");
            }
        }
    }
}

#[test]
fn ttl_is_reported_for_the_letter_m_and_not_for_its_length() {
    let warns = |ttl: &str| {
        let line = format!(r#"{{"key":"k","value":"v","ttl":"{ttl}"}}"#);
        import_with("a.jsonl", "", Cursor::new(line)).1.contains("months")
    };
    assert!(warns("1h30M") && !warns("5months"));
}

#[test]
fn import_may_be_retried_only_if_no_failed_write_was_started() {
    let (mut tally, retry_after) = (Tally::default(), Duration::ZERO);
    assert_eq!(tally.outcome(), Ok(Exit::Success));
    let busy = Error::NotStarted { status: Status::BUSY, retry_after, message: String::new() };
    tally.count(1, Err(busy));
    assert_eq!([None, Some(75)].map(|it| tally.outcome().unwrap_err().code(it)), [4, 75]);
    tally.count(2, Err(Error::NoNamespace { name: "x".into() }));
    assert_eq!(tally.outcome(), Ok(Exit::NotStarted));
}

fn import_csv(flags: &str, rows: &str) -> (String, String) {
    import_with("a.csv", flags, Cursor::new(format!("{rows}\r\n")))
}

#[test]
fn cqlsh_escapes_are_reported_and_the_advice_decodes_them() {
    for (field, value) in [
        (r#"{\"name\":\"Ada\"}"#, r#"{"name":"Ada"}"#),
        (r#""{\"a\":1,\"b\":2}""#, r#"{"a":1,"b":2}"#),
        (r#""pipe, 5\"""#, r#"pipe, 5""#),
        (r#""\",x""#, r#"",x"#),
        (r"C:\\\\new\\\\", r"C:\new\"),
        (r#""C:\\new\\""#, r"C:\new\"),
        (r"a\\r\\nb\\t\\x00\\xa0", "a\r\nb\t\0\u{a0}"),
        (r#""a\r\nb\t\x00\xa0""#, "a\r\nb\t\0\u{a0}"),
        (r#"\"x\\\\\"y\""#, r#""x\"y""#),
        (r#""\"x\\\"y\"""#, r#""x\"y""#),
    ] {
        for (above, keys) in [("", ""), ("key,value\r\nk0,\r\n", "k0= ")] {
            let rows = format!("{above}k1,{field}");
            let messages = import_csv("", &rows).1;
            assert!(messages.contains("--format cqlsh"), "{rows}: {messages}");
            let expected = (format!("{keys}k1={value}"), String::new());
            let header = if above.is_empty() { "" } else { "--header yes" };
            assert_eq!(import_csv(&format!("--format cqlsh {header}"), &rows), expected);
        }
    }
}

#[test]
fn cqlsh_version_notice_is_skipped_and_a_skipped_header_is_reported() {
    const NOTICE: &str = "WARNING: cqlsh was built against 4.1.4, but this server is 5.0.  All features may not work!\n";
    for (notice, flags, rows, keys, is_reported) in [
        (NOTICE, "", "k1,a\r\nk2,b", "k1=a k2=b", false),
        (NOTICE, "--header no", "k1,a\r\nk2,b", "k1=a k2=b", false),
        (NOTICE, "--header yes", "k1,a\r\nk2,b", "k1=a k2=b", false),
        (NOTICE, "--header 1", "k1,a\r\nk2,b", "k1=a k2=b", false),
        (NOTICE, "--header yes", "key,value\r\nk2,b", "k2=b", false),
        (NOTICE, "--header no", "key,value\r\nk2,b", "key=value k2=b", false),
        (NOTICE, "", "key,value\r\nk2,b", "k2=b", true),
        ("", "", "key,value\r\nk2,b", "k2=b", true),
        ("", "--header no", "key,value\r\nk2,b", "key=value k2=b", false),
    ] {
        let (found, messages) =
            import_csv(&format!("--format cqlsh {flags}"), &format!("{notice}{rows}"));
        let seen = (&*found, messages.contains("HEADER = TRUE"));
        assert_eq!(seen, (keys, is_reported), "{notice}{rows} {flags}: {messages}");
    }
}

#[test]
fn cqlsh_field_with_two_readings_follows_the_other_rows_or_is_reported() {
    for (flags, other, keys, message) in [
        ("", "x", "k1=a,\nb k2=x", "--cqlsh-escapes twice"),
        ("", r"x\\t", "k1=a,\nb k2=x\t", ""),
        ("", r#""x\t""#, "k1=a,\\nb k2=x\t", ""),
        ("--cqlsh-escapes once", "x", "k1=a,\\nb k2=x", ""),
        ("--cqlsh-escapes twice", r#""x\t""#, "k1=a,\nb", "--cqlsh-escapes once"),
        ("--cqlsh-escapes twice", r#""x""y""#, "k1=a,\nb", "--format csv"),
    ] {
        let rows = format!("k1,\"a,\\\\nb\"\r\nk2,{other}");
        let (found, messages) = import_csv(&format!("--format cqlsh {flags}"), &rows);
        assert_eq!((&*found, messages.is_empty()), (keys, message.is_empty()), "{messages}");
        assert!(messages.contains(message), "{rows}: {messages}");
    }
}

#[test]
fn backslashes_of_ordinary_csv_are_not_taken_for_cqlsh() {
    for rows in [
        r#"k1,"{""a"":""x\""y\\n""}""#,
        r#"k1,"say \""hi\""""#,
        r#"k1,{"a":"x\"y"}"#,
        r#"k1,"C:\dir\""#,
        r#"k1,"C:\new\table""#,
        r"k1,C:\\temp\\new",
        r"k1,\\nas\team",
        r"k1,^\d+\\n$",
        r"k1,one\ntwo",
        r#"k1,"one,\ntwo""#,
        r#""k1","one\ntwo""#,
        "k1,a\\\\nb\r\nk2,\"5\"\"\"",
    ] {
        assert_eq!(import_csv("", &format!("key,value\r\n{rows}")).1, "", "{rows}");
    }
}

#[test]
fn cqlsh_rows_of_any_special_characters_are_decoded_and_never_panic() {
    use crate::cli::arguments::CqlshEscapes::{Once, Twice};
    const CHARACTERS: [char; 6] = ['\\', '"', ',', '\n', 'n', 'x'];
    for number in 0..6_usize.pow(5) {
        let value: String = (0..5).map(|at| CHARACTERS[number / 6_usize.pow(at) % 6]).collect();
        let _ = cqlsh::Decoder::new(&[value.as_bytes()], b',', None).decode(value.as_bytes());
        let once = value.replace('\\', r"\\").replace('\n', r"\n");
        for (escapes, text) in [(Twice, once.replace('\\', r"\\")), (Once, once)] {
            let is_quoted = text.contains(',') || escapes == Once && text.contains('\\');
            let quote = if is_quoted { "\"" } else { "" };
            let row = format!("{quote}{}{quote}\r", text.replace('"', "\\\""));
            for given in [None, Some(escapes)] {
                let mut decoder = cqlsh::Decoder::new(&[], b',', given);
                let is_exact = decoder.decode(row.as_bytes()).unwrap() == [value.as_bytes()];
                assert!(is_exact || decoder.has_guessed && given.is_none(), "{row}");
            }
        }
    }
}
