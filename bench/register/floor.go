//go:build linux

package main

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	modernc "modernc.org/sqlite"
	lite "zombiezen.com/go/sqlite"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// The floor is about the least that a registration can cost with the parts that
// musterd is made of: the standard library's HTTPS and SQLite in Go. It asks
// nobody for a key, checks nothing but the document, looks up once whether
// anything of the machine is known, and keeps the machine, what it is known by
// and the entry of an audit in three tables, callers who wait together in one
// transaction. Nothing that is for more than the figure belongs here.

// A comer is a machine that waits to be kept.
type comer struct {
	q     api.RegisterRequest
	facts inventory.Facts
	kept  []byte
	done  chan struct{}
}

var floorTables = []string{
	"PRAGMA journal_mode(WAL)", "PRAGMA synchronous(FULL)", "PRAGMA wal_autocheckpoint(4000)",
	"CREATE TABLE machines (uuid text PRIMARY KEY, hostname text, document text, sysinfo blob, claim blob UNIQUE, poll blob UNIQUE) WITHOUT ROWID",
	"CREATE TABLE evidence (kind text, value text, machine text, PRIMARY KEY (kind, value, machine)) WITHOUT ROWID",
	"CREATE TABLE audit (seq integer PRIMARY KEY, at integer, subject text, detail text, hash blob)", "CREATE INDEX by_subject ON audit (subject, seq)",
}

// A floor is its one writer.
type floor struct {
	db    *lite.Conn
	stmts map[string]*lite.Stmt
	seq   int64
	hash  [sha256.Size]byte
}

func (f *floor) do(text string, args ...any) error {
	st := f.stmts[text]
	if st == nil {
		var err error
		if st, _, err = f.db.PrepareTransient(text); err != nil {
			return err
		}
		f.stmts[text] = st
	}
	defer st.Reset()
	for i, a := range args {
		switch a := a.(type) {
		case string:
			st.BindText(i+1, a)
		case []byte:
			st.BindBytes(i+1, a)
		case int64:
			st.BindInt64(i+1, a)
		}
	}
	for {
		if more, err := st.Step(); err != nil || !more {
			return err
		}
	}
}

// values is the text of n rows of so many columns.
func values(n, columns int) string {
	row := "(" + strings.Repeat("?,", columns-1) + "?)"
	return strings.Repeat(row+",", n-1) + row
}

func (f *floor) keep(c *comer) error {
	known := []any{"uuid", c.q.ServerUUID, "serial", c.facts.Serial}
	for _, mac := range c.facts.MACs {
		known = append(known, "mac", mac)
	}
	for _, d := range c.facts.Disks {
		if id := d.Identity(); id != "" {
			known = append(known, "disk", id)
		}
	}
	if err := f.do("SELECT 1 FROM (VALUES "+values(len(known)/2, 2)+") AS g JOIN evidence e ON e.kind = g.column1 AND e.value = g.column2 LIMIT 1", known...); err != nil {
		return err
	}
	id := rand.Text()
	document, err := json.Marshal(map[string]any{"serial": c.facts.Serial, "macs": c.facts.MACs, "hostname": c.q.Hostname})
	if err != nil {
		return err
	}
	claim, poll := sha256.Sum256([]byte(id)), sha256.Sum256([]byte(id[1:]))
	if err := f.do("INSERT INTO machines VALUES "+values(1, 6), c.q.ServerUUID, c.q.Hostname, string(document), c.kept, claim[:], poll[:]); err != nil {
		return err
	}
	var evidence []any
	for i := 0; i < len(known); i += 2 {
		evidence = append(evidence, known[i], known[i+1], id)
	}
	if err := f.do("INSERT INTO evidence VALUES "+values(len(evidence)/3, 3), evidence...); err != nil {
		return err
	}
	f.seq++
	f.hash = sha256.Sum256(append(f.hash[:], document...))
	return f.do("INSERT INTO audit VALUES "+values(1, 5), f.seq, time.Now().UnixMicro(), "machine/"+c.q.ServerUUID, string(document), f.hash[:])
}

// write keeps whoever waits, together.
func (f *floor) write(waiting <-chan *comer) error {
	for first := range waiting {
		runtime.Gosched()
		group := []*comer{first}
		for more := true; more; {
			select {
			case c := <-waiting:
				group = append(group, c)
			default:
				more = false
			}
		}
		if err := f.do("BEGIN IMMEDIATE"); err != nil {
			return err
		}
		for _, c := range group {
			if err := f.keep(c); err != nil {
				return err
			}
		}
		if err := f.do("COMMIT"); err != nil {
			return err
		}
		for _, c := range group {
			close(c.done)
		}
	}
	return nil
}

// serveFloor serves in a directory that has the certificate, until it is killed.
func serveFloor(dir string) error {
	if _, err := modernc.Fdatasync(true); err != nil && !errors.Is(err, modernc.ErrFdatasyncUnavailable) {
		return err
	}
	db, err := lite.OpenConn("file:"+filepath.Join(dir, "db"), lite.OpenReadWrite|lite.OpenCreate|lite.OpenURI)
	if err != nil {
		return err
	}
	f := &floor{db: db, stmts: map[string]*lite.Stmt{}}
	for _, text := range floorTables {
		if err := f.do(text); err != nil {
			return err
		}
	}
	waiting := make(chan *comer, connections)
	go func() { log.Fatal(f.write(waiting)) }()
	http.HandleFunc("POST /register", func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		c := &comer{done: make(chan struct{})}
		if err == nil {
			err = json.Unmarshal(body, &c.q)
		}
		if err == nil {
			c.facts, c.kept, err = inventory.Read(c.q.Sysinfo)
		}
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		waiting <- c
		<-c.done
		w.Header().Set("Content-Type", "application/json")
		json.NewEncoder(w).Encode(api.RegisterReply{ServerUUID: c.q.ServerUUID, State: api.Pending, PollToken: rand.Text()})
	})
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	if _, err := os.Stdout.WriteString(l.Addr().String() + "\n"); err != nil {
		return err
	}
	return http.ServeTLS(l, nil, filepath.Join(dir, "cert"), filepath.Join(dir, "key"))
}

func roundOfFloor(ctx context.Context, s settings) (work, error) {
	dir, err := os.MkdirTemp("", "muster-bench-floor")
	if err != nil {
		return work{}, err
	}
	defer os.RemoveAll(dir)
	roots, _, _, err := certify(dir)
	if err != nil {
		return work{}, err
	}
	c := exec.Command("/proc/self/exe", "-serve-floor", dir)
	c.Stderr, c.SysProcAttr = os.Stderr, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	out, err := c.StdoutPipe()
	if err != nil {
		return work{}, err
	}
	if err := c.Start(); err != nil {
		return work{}, err
	}
	defer func() { c.Process.Kill(); c.Wait() }()
	line := make([]byte, 64)
	n, err := out.Read(line)
	if err != nil {
		return work{}, err
	}
	return load{url: "https://" + strings.TrimSpace(string(line[:n])) + "/register", roots: roots, count: s.machines, body: registration}.put(ctx, c.Process.Pid)
}
