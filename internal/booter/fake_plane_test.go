package booter

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/image"
	"muster.internal/internal/proto/checkpoint"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/testbed"
)

// A fakePlane is a small control plane for tests. It stores records, policy and images,
// serves the feed, and can simulate an outage.
type fakePlane struct {
	incarnation int64 // of its checkpoints; guarded by mu

	api.BooterService // nil; panics on methods that these tests do not use

	mu         sync.Mutex
	changed    chan struct{}
	down       bool
	hold       chan struct{} // if set, the calls that return records block until it is closed
	seq        int64
	records    map[string]api.BootRecord
	policy     api.BootPolicy
	installs   []api.Install
	images     map[string]api.Image
	blobs      map[string][]byte
	admit      func(api.Sighting, api.BootRecord) api.BootRecord // computes the record that results from a sighting
	sights     []api.Sighting
	inFlight   int
	most       int // maximum concurrent ReportSightings calls
	status     api.BooterStatus
	blobGets   int
	traces     map[string]api.BootTrace
	traceCalls int
	truncate   bool     // send half of each blob
	asked      []string // MAC and nonce of each root password request
}

var errDown = errors.New("connection refused")

func newFakePlane() *fakePlane {
	return &fakePlane{changed: make(chan struct{}), seq: 1, records: map[string]api.BootRecord{}, policy: api.DefaultBootPolicy(),
		images: map[string]api.Image{}, blobs: map[string][]byte{},
		traces: map[string]api.BootTrace{}}
}

func (p *fakePlane) do(f func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	f()
	p.seq++
	close(p.changed)
	p.changed = make(chan struct{})
}

func (p *fakePlane) set(r api.BootRecord) {
	p.do(func() { r.Seq = p.seq + 1; p.records[r.MAC] = r })
}

// addImage adds a Linux image, for amd64 by default, and returns a reference to it.
func (p *fakePlane) addImage(name, kernel, initrd string, arches ...string) *api.ImageRef {
	if arches == nil {
		arches = []string{"amd64"}
	}
	i := api.Image{Name: name, Kind: api.LinuxImage}
	for _, a := range arches {
		i.Variants = append(i.Variants, api.ImageVariant{Arch: a, Args: []string{"quiet"}, Files: []api.ImageFile{
			{Role: "kernel", Digest: image.DigestOf([]byte(kernel)), Size: int64(len(kernel))},
			{Role: "initrd", Digest: image.DigestOf([]byte(initrd)), Size: int64(len(initrd))}}})
	}
	i.Digest = image.Digest(i)
	p.do(func() {
		p.images[i.Digest] = i
		p.blobs[image.DigestOf([]byte(kernel))], p.blobs[image.DigestOf([]byte(initrd))] = []byte(kernel), []byte(initrd)
	})
	return &api.ImageRef{Name: name, Digest: i.Digest}
}

func (p *fakePlane) waitWhileHeld() {
	p.mu.Lock()
	hold := p.hold
	p.mu.Unlock()
	if hold != nil {
		<-hold
	}
}

func (p *fakePlane) Feed(ctx context.Context, booter string, after int64, wait time.Duration) (api.BooterFeed, error) {
	p.waitWhileHeld()
	end := time.NewTimer(wait)
	defer end.Stop()
	// Pacing: this is the server side of a long poll, whose caller sets the time.
	for {
		p.mu.Lock()
		if p.down {
			p.mu.Unlock()
			return api.BooterFeed{}, errDown
		}
		if after != p.seq {
			defer p.mu.Unlock()
			pol := p.policy
			f := api.BooterFeed{Seq: p.seq, Policy: &pol, Installs: p.installs, Checkpoint: p.checkpoint()}
			for _, r := range p.records {
				if r.Seq > after {
					f.Records = append(f.Records, r)
				}
			}
			return f, nil
		}
		changed := p.changed
		p.mu.Unlock()
		select {
		case <-changed:
		case <-end.C:
			p.mu.Lock()
			defer p.mu.Unlock()
			return api.BooterFeed{Seq: after, Checkpoint: p.checkpoint()}, nil
		case <-ctx.Done():
			return api.BooterFeed{}, ctx.Err()
		}
	}
}

func (p *fakePlane) checkpoint() string {
	return checkpoint.Checkpoint{Seq: p.seq, Incarnation: p.incarnation}.String()
}

func (p *fakePlane) ReportSightings(ctx context.Context, booter string, s []api.Sighting) ([]api.BootRecord, error) {
	p.waitWhileHeld()
	p.mu.Lock()
	p.inFlight++
	p.most = max(p.most, p.inFlight)
	down := p.down
	p.mu.Unlock()
	defer func() { p.mu.Lock(); p.inFlight--; p.mu.Unlock() }()
	if down {
		return nil, errDown
	}
	var out []api.BootRecord
	p.do(func() {
		p.sights = append(p.sights, s...)
		for _, g := range s {
			r, ok := p.records[g.MAC]
			if !ok {
				r = api.BootRecord{MAC: g.MAC, State: api.Discovered, Mode: api.NormalMode, Arch: g.Arch}
			}
			if p.admit != nil {
				r = p.admit(g, r)
			}
			r.Seq = p.seq + 1
			p.records[g.MAC] = r
			out = append(out, r)
		}
	})
	return out, nil
}

func (p *fakePlane) ReportBooter(ctx context.Context, s api.BooterStatus) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.down {
		return errDown
	}
	p.status = s
	return nil
}

func (p *fakePlane) ReportTraces(ctx context.Context, booter string, ts []api.BootTrace) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.down {
		return errDown
	}
	p.traceCalls++
	for _, v := range ts {
		p.traces[v.MAC] = v
	}
	return nil
}

func (p *fakePlane) ImageByDigest(ctx context.Context, digest string) (api.Image, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if i, ok := p.images[digest]; ok && !p.down {
		return i, nil
	}
	return api.Image{}, errDown
}

func (p *fakePlane) Blob(ctx context.Context, digest string) (io.ReadCloser, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	b, ok := p.blobs[digest]
	if !ok || p.down {
		return nil, errDown
	}
	p.blobGets++
	if p.truncate {
		b = b[:len(b)/2]
	}
	return io.NopCloser(bytes.NewReader(b)), nil
}

func (p *fakePlane) sightings() []api.Sighting {
	p.mu.Lock()
	defer p.mu.Unlock()
	return append([]api.Sighting(nil), p.sights...)
}

// loopbackConfig returns an unprivileged configuration in which machines connect
// through a relay.
func loopbackConfig(t *testing.T, p *fakePlane) Config {
	t.Helper()
	ipxe := t.TempDir()
	for name, size := range map[string]int{"undionly.kpxe": 70000, "snponly.efi": 170001, "ipxe-arm64.efi": 170003} {
		if err := os.WriteFile(filepath.Join(ipxe, name), bytes.Repeat([]byte(name), size/len(name)+1)[:size], 0o644); err != nil {
			t.Fatal(err)
		}
	}
	return Config{Name: "booter-1", Control: p, Enroll: p, Dir: t.TempDir(), IPXE: ipxe, Address: netip.MustParseAddr("127.0.0.1"),
		BusUser: "guest", BusPassword: "s3cret", Log: slog.New(slog.NewTextHandler(new(testbed.Buffer), nil))}
}

// run starts a booter and stops it when the test ends, or when stop is called.
func run(t *testing.T, cfg Config) (b *Booter, stop func()) {
	t.Helper()
	b, err := Listen(cfg)
	if err != nil {
		t.Fatal(err)
	}
	return b, start(t, b)
}

func start(t *testing.T, b *Booter) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- b.Run(ctx) }()
	var once sync.Once
	stop = func() {
		once.Do(func() {
			cancel()
			if err := <-done; err != nil {
				t.Errorf("the booter ended with %v", err)
			}
		})
	}
	t.Cleanup(stop)
	return stop
}

func waitStaged(t *testing.T, b *Booter, refs ...*api.ImageRef) {
	t.Helper()
	testbed.WaitFor(t, "images staged", func() bool {
		for _, r := range refs {
			if b.stage.lookup(r.Digest) == nil {
				return false
			}
		}
		return true
	})
}

func mac(n int) string {
	return dhcp.MAC{0x52, 0x54, byte(n >> 16), 0x77, byte(n >> 8), byte(n)}.String()
}

func enrolledRecord(n int, ref *api.ImageRef) api.BootRecord {
	return api.BootRecord{MAC: mac(n), State: api.Enrolled, Mode: api.NormalMode, Network: "admin",
		Address: fmt.Sprintf("10.%d.%d.%d", 77+n/20000, n/100%200, n%100+101), AssignedImage: ref}
}

func adminNetwork() []api.AdminNetwork {
	return []api.AdminNetwork{{Name: "admin", Prefix: "10.77.0.0/16", Start: "10.77.0.101", End: "10.77.0.200", Gateway: "10.77.0.254"}}
}
