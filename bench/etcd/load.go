// A closed-loop load generator for etcd or, with -system=ostraka, for Ostraka. It sends puts or linearizable gets, one RPC per request.
// It accepts the options of bench/trial.py, and measures and prints the same figures as bench/load.py.
package main

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand"
	"os"
	"sort"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"google.golang.org/grpc"
)

var (
	system      = flag.String("system", "etcd", "etcd, with its own client, or ostraka, with gRPC alone")
	endpoints   = flag.String("endpoints", "", "comma-separated")
	operation   = flag.String("operation", "put", "put, or get, linearizable: every key is put first then")
	callers     = flag.Int("callers", 100, "each waits for its answer before it asks again")
	connections = flag.Int("connections", 10, "clients, shared by the callers; each connects to every node")
	seconds     = flag.Float64("seconds", 10, "measured time")
	warmUp      = flag.Float64("warm-up-seconds", 1, "load before that")
	valueBytes  = flag.Int("value-bytes", 128, "")
	keys        = flag.Int("keys", 10000, "chosen uniformly")
	seed        = flag.Int64("seed", 0, "of the random choice of keys")
	noFill      = flag.Bool("no-fill", false, "do not put every key before the gets")
	requests    = flag.Int64("requests", 0, "stop after this many requests, and report their rate; 0 for no limit")
	batch       = flag.Int("batch", 1, "for etcd: puts in each request, which is a transaction if there are several")
)

var started int64 // The number of requests that have begun.

// One caller's measurements.
type tally struct {
	latenciesMs []float64
	errors      int
}

// The operations that a client of either system must provide.
type caller interface {
	get(ctx context.Context, key string) error
	put(ctx context.Context, key, value string) error
}

type etcd struct{ client *clientv3.Client }

func (c etcd) get(ctx context.Context, key string) error {
	_, err := c.client.Get(ctx, key)
	return err
}

func (c etcd) put(ctx context.Context, key, value string) error {
	_, err := c.client.Put(ctx, key, value)
	return err
}

func (c etcd) putBatch(random *rand.Rand) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	puts := make([]clientv3.Op, *batch)
	for i := range puts {
		puts[i] = clientv3.OpPut(keyName(random.Intn(*keys)), strings.Repeat("x", *valueBytes))
	}
	_, err := c.client.Txn(ctx).Then(puts...).Commit()
	return err
}

// Like etcd's client, it has a connection to each node, and uses them in turn.
type ostraka struct {
	connections []*grpc.ClientConn
	requests    *uint32
}

func (c ostraka) get(ctx context.Context, key string) error {
	return c.invoke(ctx, "/ostraka.v1.KV/Get", field(1, key))
}

func (c ostraka) put(ctx context.Context, key, value string) error {
	return c.invoke(ctx, "/ostraka.v1.KV/Put", append(field(1, key), field(2, value)...))
}

func (c ostraka) invoke(ctx context.Context, method string, request []byte) error {
	var response []byte
	turn := atomic.AddUint32(c.requests, 1) % uint32(len(c.connections))
	return c.connections[turn].Invoke(ctx, method, &request, &response)
}

// Encodes a field in protobuf's wire format, so that no generated code is needed.
func field(number byte, data string) []byte {
	length := make([]byte, binary.MaxVarintLen64)
	tag := append([]byte{number<<3 | 2}, length[:binary.PutUvarint(length, uint64(len(data)))]...)
	return append(tag, data...)
}

// A gRPC codec that passes messages through unchanged.
type asBytes struct{}

func (asBytes) Marshal(message interface{}) ([]byte, error) { return *message.(*[]byte), nil }
func (asBytes) Unmarshal(data []byte, message interface{}) error {
	*message.(*[]byte) = data
	return nil
}
func (asBytes) Name() string   { return "proto" }
func (asBytes) String() string { return "proto" }

func keyName(key int) string { return fmt.Sprintf("key%08d", key) }

func perform(client caller, operation string, key int) error {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	name := keyName(key)
	if operation == "get" {
		return client.get(ctx, name)
	}
	return client.put(ctx, name, strings.Repeat("x", *valueBytes))
}

func call(client caller, random *rand.Rand, start, end time.Time) (seen tally) {
	for {
		began := time.Now()
		if !began.Before(end) || (*requests > 0 && atomic.AddInt64(&started, 1) > *requests) {
			return
		}
		var err error
		if *batch > 1 {
			err = client.(etcd).putBatch(random)
		} else {
			err = perform(client, *operation, random.Intn(*keys))
		}
		switch {
		case began.Before(start):
		case err != nil:
			seen.errors++
		default:
			seen.latenciesMs = append(seen.latenciesMs, float64(time.Since(began))/float64(time.Millisecond))
		}
	}
}

func connect() (clients []caller) {
	addresses := strings.Split(*endpoints, ",")
	for i := 0; i < *connections; i++ {
		if *system == "ostraka" {
			client := ostraka{requests: new(uint32)}
			for _, address := range addresses {
				connection, err := grpc.Dial(address, grpc.WithInsecure(), grpc.WithBlock(),
					grpc.WithTimeout(5*time.Second), grpc.WithCodec(asBytes{}))
				if err != nil {
					log.Fatal(err)
				}
				client.connections = append(client.connections, connection)
			}
			clients = append(clients, client)
			continue
		}
		client, err := clientv3.New(clientv3.Config{Endpoints: addresses, DialTimeout: 5 * time.Second})
		if err != nil {
			log.Fatal(err)
		}
		clients = append(clients, etcd{client})
	}
	return
}

// Runs one goroutine per caller, and waits for all of them.
func concurrently(do func(caller int)) {
	var running sync.WaitGroup
	for i := 0; i < *callers; i++ {
		running.Add(1)
		go func(i int) {
			defer running.Done()
			do(i)
		}(i)
	}
	running.Wait()
}

func fill(clients []caller) {
	concurrently(func(caller int) {
		for key := caller; key < *keys; key += *callers {
			if err := perform(clients[caller%len(clients)], "put", key); err != nil {
				log.Fatal(err)
			}
		}
	})
}

func main() {
	flag.Parse()
	if *operation != "put" && *operation != "get" {
		log.Fatalf("operation %q is neither put nor get", *operation)
	}
	clients := connect()
	if *operation == "get" && !*noFill {
		fill(clients)
	}
	start := time.Now().Add(time.Duration(*warmUp * float64(time.Second)))
	end := start.Add(time.Duration(*seconds * float64(time.Second)))
	tallies := make([]tally, *callers)
	concurrently(func(caller int) {
		tallies[caller] = call(clients[caller%len(clients)], rand.New(rand.NewSource(*seed+int64(caller))), start, end)
	})

	if *requests > 0 {
		*seconds = time.Since(start).Seconds()
	}
	var all tally
	for _, seen := range tallies {
		all.latenciesMs = append(all.latenciesMs, seen.latenciesMs...)
		all.errors += seen.errors
	}
	if len(all.latenciesMs) == 0 {
		log.Fatalf("no %s succeeded, %d failed", *operation, all.errors)
	}
	sort.Float64s(all.latenciesMs)
	at := func(share float64) float64 { return all.latenciesMs[int(share*float64(len(all.latenciesMs)-1))] }
	json.NewEncoder(os.Stdout).Encode(map[string]interface{}{"all": map[string]interface{}{
		"operations_per_s": float64(len(all.latenciesMs)) / *seconds, "errors": all.errors,
		"p50_ms": at(0.5), "p99_ms": at(0.99), "p999_ms": at(0.999), "max_ms": at(1)}})
}
