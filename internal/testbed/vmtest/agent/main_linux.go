// Command agent is muster-host's virtual machine driver without a control plane. It reads
// each vmtest.Request from its standard input, and answers with a vmtest.Response.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"muster.internal/internal/host/driver"
	"muster.internal/internal/host/vm"
	"muster.internal/internal/testbed/vmtest"
)

func main() {
	log.SetFlags(log.Lmicroseconds)
	certificate, err := tls.LoadX509KeyPair(os.Args[1], os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	authorities := x509.NewCertPool()
	ca, _ := os.ReadFile(os.Args[2])
	authorities.AppendCertsFromPEM(ca)
	var breakpoint atomic.Value
	var waiting atomic.Bool
	host := driver.NewGuestHost("/var/lib")
	stop := host.Serve(context.Background(), vm.Agent{
		Identity: func() (*tls.Certificate, *x509.CertPool, error) { return &certificate, authorities, nil },
		Changed:  func() {},
		// The driver logs each step of a migration after saving it, and before the step has any effect.
		// Blocking here therefore holds the migration at that step, until the breakpoint changes.
		Log: func(text string) {
			log.Print(text)
			step := breakpoint.Load()
			if !strings.HasSuffix(text, fmt.Sprint(": ", step)) {
				return
			}
			for breakpoint.Load() == step {
				waiting.Store(true)
				time.Sleep(10 * time.Millisecond)
			}
		},
	})
	defer stop()

	for in, out := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout); ; {
		var q vmtest.Request
		if in.Decode(&q) != nil {
			return
		}
		if q.Breakpoint != nil {
			breakpoint.Store(string(*q.Breakpoint))
			waiting.Store(false)
		}
		var err error
		switch {
		case q.Put != nil:
			err = host.Put(context.Background(), q.Put, q.Placement)
		case q.Remove:
			err = host.Remove(q.Name)
		case q.Stop:
			err = host.Stop(q.Name)
		}
		a := vmtest.Response{GuestStatus: *host.Status(q.Name, q.Placement), Waiting: waiting.Load()}
		if err != nil {
			a.Failure = err.Error()
		}
		out.Encode(a)
	}
}
