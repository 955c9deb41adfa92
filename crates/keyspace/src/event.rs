//! Keyspace events, with the names and classes that Redis gives them.

use serde::{Deserialize, Serialize};

macro_rules! events {
    ($($event:ident = $name:literal $class:literal,)*) => {
        /// A keyspace event. Its encoding is part of the log's format.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
        pub enum KeyEvent { $(#[doc = concat!("`", $name, "`")] $event,)* }

        impl KeyEvent {
            /// The name that subscribers receive.
            pub fn name(self) -> &'static str {
                match self { $(Self::$event => $name,)* }
            }

            /// The letter of its class in `notify-keyspace-events`.
            pub fn class(self) -> char {
                match self { $(Self::$event => $class,)* }
            }
        }
    };
}

events! {
    Del = "del" 'g',
    Expire = "expire" 'g',
    Persist = "persist" 'g',
    RenameFrom = "rename_from" 'g',
    RenameTo = "rename_to" 'g',
    MoveFrom = "move_from" 'g',
    MoveTo = "move_to" 'g',
    CopyTo = "copy_to" 'g',
    Restore = "restore" 'g',
    Set = "set" '$',
    Append = "append" '$',
    Setrange = "setrange" '$',
    Setbit = "setbit" '$',
    Incrby = "incrby" '$',
    Incrbyfloat = "incrbyfloat" '$',
    Lpush = "lpush" 'l',
    Rpush = "rpush" 'l',
    Lpop = "lpop" 'l',
    Rpop = "rpop" 'l',
    Linsert = "linsert" 'l',
    Lset = "lset" 'l',
    Lrem = "lrem" 'l',
    Ltrim = "ltrim" 'l',
    Sortstore = "sortstore" 'l',
    Sadd = "sadd" 's',
    Srem = "srem" 's',
    Spop = "spop" 's',
    Sinterstore = "sinterstore" 's',
    Sunionstore = "sunionstore" 's',
    Sdiffstore = "sdiffstore" 's',
    Hset = "hset" 'h',
    Hdel = "hdel" 'h',
    Hincrby = "hincrby" 'h',
    Hincrbyfloat = "hincrbyfloat" 'h',
    Zadd = "zadd" 'z',
    Zincr = "zincr" 'z',
    Zrem = "zrem" 'z',
    Zpopmin = "zpopmin" 'z',
    Zpopmax = "zpopmax" 'z',
    Zremrangebyscore = "zremrangebyscore" 'z',
    Zremrangebyrank = "zremrangebyrank" 'z',
    Zremrangebylex = "zremrangebylex" 'z',
    Zinterstore = "zinterstore" 'z',
    Zunionstore = "zunionstore" 'z',
    Zdiffstore = "zdiffstore" 'z',
    Zrangestore = "zrangestore" 'z',
    Xadd = "xadd" 't',
    Xdel = "xdel" 't',
    Xtrim = "xtrim" 't',
    Xsetid = "xsetid" 't',
    XgroupCreate = "xgroup-create" 't',
    XgroupCreateconsumer = "xgroup-createconsumer" 't',
    XgroupDelconsumer = "xgroup-delconsumer" 't',
    XgroupDestroy = "xgroup-destroy" 't',
    XgroupSetid = "xgroup-setid" 't',
    Expired = "expired" 'x',
    Evicted = "evicted" 'e',
    Pfadd = "pfadd" '$',
    Hexpire = "hexpire" 'h',
    Hpersist = "hpersist" 'h',
    Hexpired = "hexpired" 'h',
    Georadiusstore = "georadiusstore" 'z',
    Geosearchstore = "geosearchstore" 'z',
    JsonSet = "json.set" 'd',
    JsonMset = "json.mset" 'd',
    JsonMerge = "json.merge" 'd',
    JsonDel = "json.del" 'd',
    JsonClear = "json.clear" 'd',
    JsonToggle = "json.toggle" 'd',
    JsonNumincrby = "json.numincrby" 'd',
    JsonNummultby = "json.nummultby" 'd',
    JsonNumpowby = "json.numpowby" 'd',
    JsonStrappend = "json.strappend" 'd',
    JsonArrappend = "json.arrappend" 'd',
    JsonArrinsert = "json.arrinsert" 'd',
    JsonArrpop = "json.arrpop" 'd',
    JsonArrtrim = "json.arrtrim" 'd',
}
