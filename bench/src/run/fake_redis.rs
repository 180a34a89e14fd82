//! A Redis server for tests, on a loopback port of its own, which records the commands that it receives.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{RwLock, mpsc};

type Map = RwLock<BTreeMap<Vec<u8>, Vec<u8>>>;

/// Calls `test` with the server's URL. Returns its result and the commands, in which each value is replaced
/// by its size. A value with a TTL expires at once.
pub(crate) fn with_server<R>(test: impl FnOnce(&str) -> R) -> (R, Vec<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (map, is_done, (log, commands)) = (Map::default(), AtomicBool::new(false), mpsc::channel());
    let result = std::thread::scope(|scope| {
        scope.spawn(|| {
            for stream in listener.incoming().take_while(|_| !is_done.load(Ordering::SeqCst)) {
                scope.spawn(|| serve(&stream.unwrap(), &map, &log));
            }
        });
        let _stop = Stop { is_done: &is_done, address };
        test(&format!("redis://{address}"))
    });
    (result, commands.try_iter().collect())
}

/// Ends the accepting thread, also if the test panics.
struct Stop<'a> {
    is_done: &'a AtomicBool,
    address: SocketAddr,
}

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.is_done.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(self.address);
    }
}

fn read_number(input: &mut BufReader<&TcpStream>) -> Option<usize> {
    let mut line = String::new();
    input.read_line(&mut line).ok()?;
    line.get(1..)?.trim_end().parse().ok()
}

fn serve(mut stream: &TcpStream, map: &Map, log: &mpsc::Sender<String>) -> Option<()> {
    stream.set_nodelay(true).unwrap();
    let mut input = BufReader::new(stream);
    loop {
        let mut words = Vec::new();
        for _ in 0..read_number(&mut input)? {
            let mut word = vec![0; read_number(&mut input)? + 2];
            input.read_exact(&mut word).ok()?;
            word.truncate(word.len() - 2);
            words.push(word);
        }
        let show = |(index, word): (usize, &Vec<u8>)| match index {
            2 => word.len().to_string(),
            _ => String::from_utf8_lossy(word).into_owned(),
        };
        log.send(words.iter().enumerate().map(show).collect::<Vec<_>>().join(" ")).unwrap();
        let mut map = map.write().unwrap();
        let reply = match (&words[0][..], &words[1..]) {
            (b"GET", [key]) => map.get(key).map_or(b"$-1\r\n".to_vec(), |value| {
                [format!("${}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat()
            }),
            (b"SET", [key, value]) => {
                map.insert(key.clone(), value.clone());
                b"+OK\r\n".to_vec()
            }
            (b"SET", [key, _, _, _]) => {
                map.remove(key);
                b"+OK\r\n".to_vec()
            }
            (b"DEL", [key]) => format!(":{}\r\n", u8::from(map.remove(key).is_some())).into_bytes(),
            _ => b"-ERR unknown command\r\n".to_vec(),
        };
        drop(map);
        stream.write_all(&reply).ok()?;
    }
}
