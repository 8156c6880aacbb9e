//! The request templates for JSON documents and Bloom filters.

use super::row::{Row, row};

const fn module(name: &'static str, forms: &'static [&'static str]) -> Row {
    row(name, forms).not_redis("the reference servers have no modules")
}

/// Creates a document, and a filter that soon needs another layer.
pub const CREATE: Row = module("json.set", &["JSON.SET json1 $ $document", "BF.RESERVE bloom1 0.01 2"]);

/// The request templates.
pub const ROWS: &[Row] = &[
    module("json.set", &["JSON.SET $json $ $document NX|XX||", "JSON.SET $json $path $number NX|XX|"]),
    module("json.mset", &["JSON.MSET $json $ $document $json $path $number"]),
    module("json.merge", &["JSON.MERGE $json $path $document", "JSON.MERGE $json $path null"]),
    module("json.get", &["JSON.GET $json $path|"]),
    module("json.mget", &["JSON.MGET $json $json $path"]),
    module("json.del", &["JSON.DEL $json $path"]),
    module("json.forget", &["JSON.FORGET $json $path"]),
    module("json.clear", &["JSON.CLEAR $json $path"]),
    module("json.type", &["JSON.TYPE $json $path"]),
    module("json.toggle", &["JSON.TOGGLE $json $path"]),
    module("json.numincrby", &["JSON.NUMINCRBY $json $path $number"]),
    module("json.nummultby", &["JSON.NUMMULTBY $json $path $number"]),
    module("json.numpowby", &["JSON.NUMPOWBY $json $path 2"]),
    module("json.strappend", &["JSON.STRAPPEND $json $path \"x\""]),
    module("json.strlen", &["JSON.STRLEN $json $path"]),
    module("json.arrappend", &["JSON.ARRAPPEND $json $path $number"]),
    module("json.arrindex", &["JSON.ARRINDEX $json $path $number"]),
    module("json.arrinsert", &["JSON.ARRINSERT $json $path $index $number"]),
    module("json.arrlen", &["JSON.ARRLEN $json $path"]),
    module("json.arrpop", &["JSON.ARRPOP $json $path $index|"]),
    module("json.arrtrim", &["JSON.ARRTRIM $json $path $index $index"]),
    module("json.objkeys", &["JSON.OBJKEYS $json $path"]),
    module("json.objlen", &["JSON.OBJLEN $json $path"]),
    module("json.resp", &["JSON.RESP $json $path|"]),
    module("json.debug|help", &["JSON.DEBUG HELP"]),
    module("json.debug|memory", &["JSON.DEBUG MEMORY $json"]),
    module("bf.reserve", &["BF.RESERVE $bloom 0.01 2|20000 NONSCALING|EXPANSION,1|"]),
    module("bf.add", &["BF.ADD $bloom $value"]),
    module("bf.madd", &["BF.MADD $bloom $values"]),
    module("bf.insert", &["BF.INSERT $bloom NOCREATE|CAPACITY,2| ITEMS $values"]),
    module("bf.exists", &["BF.EXISTS $bloom $value"]),
    module("bf.mexists", &["BF.MEXISTS $bloom $values"]),
    module("bf.debug", &["BF.DEBUG $bloom"]),
    module("bf.scandump", &["BF.SCANDUMP $bloom 0|1"]),
    module("bf.loadchunk", &["BF.LOADCHUNK $bloom 1|9 @@@@@@@@"]),
    module("bf.card", &["BF.CARD $bloom"]),
    module("bf.info", &["BF.INFO $bloom"]),
];
