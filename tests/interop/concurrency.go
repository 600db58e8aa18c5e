// Exercises the concurrency package of etcd's Go client while the store loses its leader.
//
// Usage: concurrency SCENARIO ENDPOINT...
//
// Each scenario prints "ready" when the leader is to be killed, and continues its load until it reads a line from
// standard input. It then checks its invariant, and prints "ok" or exits with an error.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

const (
	workers = 3
	rounds  = 10 // The number of successful rounds of each worker, both before and after the kill.
	ttl     = 60
)

var ctx = context.Background()

func must(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func check(holds bool, format string, arguments ...interface{}) {
	if !holds {
		log.Panicf(format, arguments...)
	}
}

func connect(endpoints ...string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints})
	must(err)
	return client
}

func newSession(client *clientv3.Client) *concurrency.Session {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl))
	must(err)
	return session
}

// Repeats an idempotent call until it succeeds. A call that is in flight during the kill may fail, as with etcd.
func retry(call func() error) {
	for attempt := 1; ; attempt++ {
		err := call()
		if err == nil {
			return
		}
		check(attempt < 20, "the call still fails after %d attempts: %v", attempt, err)
		log.Print("retrying after: ", err)
	}
}

func awaitKill() {
	fmt.Println("ready")
	_, err := bufio.NewReader(os.Stdin).ReadString('\n')
	must(err)
}

// Calls each step in a loop of its own, from before the kill until after it.
func throughKill(steps ...func()) {
	var started, finished sync.WaitGroup
	var killed int32
	started.Add(len(steps))
	finished.Add(len(steps))
	for _, step := range steps {
		go func(step func()) {
			defer finished.Done()
			repeat(step)
			started.Done()
			for atomic.LoadInt32(&killed) == 0 {
				step()
			}
			repeat(step)
		}(step)
	}
	started.Wait()
	awaitKill()
	atomic.StoreInt32(&killed, 1)
	finished.Wait()
}

func repeat(step func()) {
	for i := 0; i < rounds; i++ {
		step()
	}
}

func number(client *clientv3.Client, key string) (value int) {
	retry(func() error {
		response, err := client.Get(ctx, key)
		if err == nil && response.Count > 0 {
			value, err = strconv.Atoi(string(response.Kvs[0].Value))
		}
		return err
	})
	return
}

// Workers increment a counter with a separate get and put, which loses updates unless the mutex excludes the others.
func mutex(endpoints []string) {
	var holders, increments int32
	var steps []func()
	for i := 0; i < workers; i++ {
		client := connect(endpoints...)
		session := newSession(client)
		steps = append(steps, func() {
			lock := concurrency.NewMutex(session, "/mutex/lock")
			retry(func() error { return lock.Lock(ctx) })
			check(atomic.AddInt32(&holders, 1) == 1, "two workers hold the mutex")
			next := strconv.Itoa(number(client, "/mutex/counter") + 1)
			retry(func() error {
				response, err := client.Txn(ctx).If(lock.IsOwner()).Then(clientv3.OpPut("/mutex/counter", next)).Commit()
				check(err != nil || response.Succeeded, "the holder has lost the mutex")
				return err
			})
			atomic.AddInt32(&increments, 1)
			atomic.AddInt32(&holders, -1)
			retry(func() error { return lock.Unlock(ctx) })
		})
	}
	throughKill(steps...)
	counter := number(connect(endpoints...), "/mutex/counter")
	check(counter == int(increments), "the counter is %d after %d increments", counter, increments)
}

// The elected candidate stays in office through the kill. The next one follows when the first one's lease is revoked.
func election(endpoints []string) {
	client := connect(endpoints...)
	session := newSession(client)
	first := concurrency.NewElection(session, "/election")
	second := concurrency.NewElection(newSession(connect(endpoints...)), "/election")
	must(first.Campaign(ctx, "first"))
	observed := first.Observe(ctx)
	expect := func(value string) {
		response, isOpen := <-observed
		check(isOpen && string(response.Kvs[0].Value) == value, "observed %v instead of %q", response.Kvs, value)
	}
	expect("first")
	elected := make(chan struct{})
	go func() {
		retry(func() error { return second.Campaign(ctx, "second") })
		close(elected)
	}()
	throughKill(func() {
		retry(func() error {
			leader, err := first.Leader(ctx)
			check(err != nil || string(leader.Kvs[0].Value) == "first", "the leader has changed to %v", leader)
			return err
		})
	})
	must(first.Proclaim(ctx, "still first"))
	expect("still first")
	select {
	case <-elected:
		log.Panic("two candidates are elected")
	default:
	}
	must(session.Close())
	<-elected
	expect("second")
}

// Workers move money between accounts. Every transaction must see the same total.
func stm(endpoints []string) {
	var steps []func()
	for i := 0; i < workers; i++ {
		client, source, target := connect(endpoints...), i, (i+1)%workers
		transfer := func(memory concurrency.STM) error {
			balances, total := make([]int, workers), 0
			for account := range balances {
				balances[account], _ = strconv.Atoi(memory.Get(fmt.Sprint("/stm/", account))) // A missing account has 0.
				total += balances[account]
			}
			check(total == 0, "the balances %v do not add up to 0", balances)
			memory.Put(fmt.Sprint("/stm/", source), strconv.Itoa(balances[source]-source-1))
			memory.Put(fmt.Sprint("/stm/", target), strconv.Itoa(balances[target]+source+1))
			return nil
		}
		steps = append(steps, func() {
			retry(func() error {
				_, err := concurrency.NewSTM(client, transfer)
				return err
			})
		})
	}
	throughKill(steps...)
}

// One watcher is connected to each node, so one of them loses its connection and resumes when that node has restarted.
// Every watcher must receive each version of the key once and in order.
func watch(endpoints []string) {
	client := connect(endpoints...)
	put := func(value string) {
		retry(func() error {
			_, err := client.Put(ctx, "/watch/key", value)
			return err
		})
	}
	var finished sync.WaitGroup
	for _, endpoint := range endpoints {
		responses := connect(endpoint).Watch(ctx, "/watch/", clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
		check((<-responses).Created, "the watch on %s was not created", endpoint)
		finished.Add(1)
		go func(endpoint string) {
			defer finished.Done()
			var version int64
			for response := range responses {
				must(response.Err())
				for _, event := range response.Events {
					check(event.Kv.Version == version+1, "%s sent version %d after %d", endpoint, event.Kv.Version, version)
					check(version == 0 || event.PrevKv.Version == version, "%s sent a wrong previous version", endpoint)
					version++
					if string(event.Kv.Value) == "last" {
						return
					}
				}
			}
			log.Panicf("the watch on %s has ended early", endpoint)
		}(endpoint)
	}
	throughKill(func() { put("next") })
	put("last")
	finished.Wait()
}

func main() {
	time.AfterFunc(5*time.Minute, func() { log.Panic("the scenario did not finish in time") })
	scenarios := map[string]func([]string){"mutex": mutex, "election": election, "stm": stm, "watch": watch}
	scenarios[os.Args[1]](os.Args[2:])
	fmt.Println("ok")
}
