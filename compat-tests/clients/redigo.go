// Tests redigo against Dynamis: redigo standalone|sentinel|cluster host:port [host:port ...]
//
// After the checks on a healthy cluster, it prints the ID of a node that it uses, and waits for a line on standard
// input. By then that node has been killed. The program then checks that the same client reads and writes every key.
package main

import (
	"bufio"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/FZambia/sentinel"
	"github.com/gomodule/redigo/redis"
	"github.com/mna/redisc"
)

const (
	keyCount = 50
	patience = 30 * time.Second
)

var options = []redis.DialOption{redis.DialConnectTimeout(patience), redis.DialReadTimeout(patience)}

// A client returns a connection to a node that serves the key.
type client func(key string) redis.Conn

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func dial(address string) (redis.Conn, error) {
	return redis.Dial("tcp", address, options...)
}

func pool(connect func() (redis.Conn, error)) *redis.Pool {
	return &redis.Pool{MaxIdle: 2, Dial: connect}
}

func standaloneClient(addresses []string) client {
	connections := pool(func() (redis.Conn, error) { return dial(addresses[0]) })
	return func(string) redis.Conn { return connections.Get() }
}

func sentinelClient(addresses []string) client {
	sentinels := &sentinel.Sentinel{Addrs: []string{addresses[0]}, MasterName: "mymaster", Dial: dial}
	eventually("discover the other Sentinels", func() error {
		if err := sentinels.Discover(); err != nil || len(sentinels.Addrs) != len(addresses) {
			return fmt.Errorf("found %v (error: %v)", sentinels.Addrs, err)
		}
		return nil
	})
	connections := pool(func() (redis.Conn, error) {
		master, err := sentinels.MasterAddr()
		if err != nil {
			return nil, err
		}
		return dial(master)
	})
	conn := connections.Get()
	defer conn.Close()
	equal("ROLE", sentinel.TestRole(conn, "master"), "true")
	return func(string) redis.Conn { return connections.Get() }
}

func clusterClient(addresses []string) client {
	createPool := func(address string, _ ...redis.DialOption) (*redis.Pool, error) {
		return pool(func() (redis.Conn, error) { return dial(address) }), nil
	}
	cluster := &redisc.Cluster{StartupNodes: addresses[:1], CreatePool: createPool}
	check(cluster.Refresh())
	connect := func(key string) redis.Conn {
		conn := cluster.Get()
		// If this fails, the connection's first command tries again and returns the error.
		_ = redisc.BindConn(conn, key)
		return conn
	}
	nodes := map[string]bool{}
	for index := 0; index < keyCount; index++ {
		nodes[nodeID(connect, keyName(index))] = true
	}
	equal("the number of masters in the slot map", len(nodes), fmt.Sprint(len(addresses)))
	return connect
}

func keyName(index int) string {
	return fmt.Sprint("key:", index)
}

func nodeID(connect client, key string) string {
	conn := connect(key)
	defer conn.Close()
	return must(redis.String(conn.Do("CLUSTER", "MYID")))
}

// show formats a reply. It quotes bulk strings, so that they differ from integers and simple strings.
func show(reply any) string {
	switch reply := reply.(type) {
	case []byte:
		return fmt.Sprintf("%q", reply)
	case []any:
		parts := make([]string, len(reply))
		for index, element := range reply {
			parts[index] = show(element)
		}
		return fmt.Sprint(parts)
	default:
		return fmt.Sprint(reply)
	}
}

func equal(what string, reply any, expected string) {
	if show(reply) != expected {
		log.Panicf("%s: expected %s, got %s", what, expected, show(reply))
	}
}

func expect(conn redis.Conn, command, expected string) {
	words := strings.Fields(command)
	equal(command, must(conn.Do(words[0], redis.Args{}.AddFlat(words[1:])...)), expected)
}

func eventually(what string, attempt func() error) {
	deadline := time.Now().Add(patience)
	for err := attempt(); err != nil; err = attempt() {
		if time.Now().After(deadline) {
			log.Panicf("could not %s: %v", what, err)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

func commands(conn redis.Conn) {
	expect(conn, "SET {go}text a\x00\xff EX 600", "OK")
	expect(conn, "SET {go}text other NX", "<nil>")
	expect(conn, "MGET {go}text {go}absent", `["a\x00\xff" <nil>]`)
	expect(conn, "RPUSH {go}list a b", "2")
	expect(conn, "BLPOP {go}list 10", `["{go}list" "a"]`)
	expect(conn, "ZADD {go}scores 1.5 ann", "1")
	expect(conn, "ZRANGE {go}scores 0 -1 WITHSCORES", `["ann" "1.5"]`)
	expect(conn, "XADD {go}stream 1-1 task ship", `"1-1"`)
	expect(conn, "XRANGE {go}stream - +", `[["1-1" ["task" "ship"]]]`)
	_, err := conn.Do("INCR", "{go}list")
	equal("INCR of a list", err, "WRONGTYPE Operation against a key holding the wrong kind of value")

	var user struct {
		Name string
		Age  int
	}
	expect(conn, "HSET {go}user Name ann Age 41", "2")
	check(redis.ScanStruct(must(redis.Values(conn.Do("HGETALL", "{go}user"))), &user))
	equal("a hash as a struct", user, "{ann 41}")

	for count := 0; count < 3; count++ {
		check(conn.Send("INCR", "{go}counter"))
	}
	equal("a pipeline", must(conn.Do("")), "[1 2 3]")

	// The first call gets NOSCRIPT, and the library then sends the source.
	script := redis.NewScript(1, "return redis.call('INCRBY', KEYS[1], ARGV[1])")
	equal("a new script", must(script.Do(conn, "{go}counter", 10)), "13")
	equal("a cached script", must(script.Do(conn, "{go}counter", 10)), "23")
}

func siblings(conn redis.Conn) {
	must(conn.Do("DYN.SET", "{go}cart", "milk"))
	must(conn.Do("DYN.SET", "{go}cart", "bread"))
	var context string
	var values []any
	must(redis.Scan(must(redis.Values(conn.Do("DYN.GET", "{go}cart"))), &context, &values))
	equal("the number of siblings", len(values), "2")
	must(conn.Do("DYN.SET", "{go}cart", "milk,bread", "CONTEXT", context))
	equal("the merged value", must(redis.Values(conn.Do("DYN.GET", "{go}cart")))[1], `["milk,bread"]`)
}

func transactions(conn, rival redis.Conn) {
	increment := func(expected string) {
		check(conn.Send("MULTI"))
		check(conn.Send("INCR", "{go}stock"))
		expect(conn, "EXEC", expected)
	}
	expect(conn, "WATCH {go}stock", "OK")
	expect(rival, "SET {go}stock 5", "OK")
	increment("<nil>")
	expect(conn, "WATCH {go}stock", "OK")
	increment("[6]")
}

func messages(publisher redis.Conn, subscriber redis.PubSubConn) {
	check(subscriber.Subscribe("news"))
	equal("SUBSCRIBE", subscriber.Receive(), "{subscribe news 1}")
	expect(publisher, "PUBLISH news hello", "1")
	equal("a message", subscriber.Receive().(redis.Message).Data, `"hello"`)
}

// replaceAll checks the value of each key and then replaces it. It retries after errors, as an application would.
func replaceAll(connect client, expected, value string) {
	do := func(command, key string, arguments ...any) (reply any) {
		eventually(command+" "+key, func() (err error) {
			conn := connect(key)
			defer conn.Close()
			reply, err = conn.Do(command, redis.Args{key}.Add(arguments...)...)
			return err
		})
		return reply
	}
	for index := 0; index < keyCount; index++ {
		key := keyName(index)
		equal("GET "+key, do("GET", key), expected)
		equal("SET "+key, do("SET", key, value), "OK")
	}
}

func main() {
	modes := map[string]func([]string) client{
		"standalone": standaloneClient,
		"sentinel":   sentinelClient,
		"cluster":    clusterClient,
	}
	connect := modes[os.Args[1]](os.Args[2:])
	first, second := connect("{go}"), connect("{go}")
	commands(first)
	siblings(first)
	transactions(first, second)
	messages(first, redis.PubSubConn{Conn: second})
	check(first.Close())
	check(second.Close())

	replaceAll(connect, "<nil>", "before")
	fmt.Println(nodeID(connect, keyName(0)))
	must(bufio.NewReader(os.Stdin).ReadString('\n'))
	replaceAll(connect, `"before"`, "after")
	replaceAll(connect, `"after"`, "done")
}
