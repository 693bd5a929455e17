package storage

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
)

// TestMembersOfBtrfs and TestMembersOfZFSForReal run these on real pools.

type testClock struct{ now time.Time }

func (c *testClock) pass(d time.Duration) { c.now = c.now.Add(d) }

// newScrubber returns a scrubber that has seen the pool once.
func (y *poolFixture) newScrubber(dataDisks ...string) (*Scrubber, *testClock) {
	clock := &testClock{time.Now()}
	s := &Scrubber{Pools: y.PoolManager, StateDir: y.TempDir(), DataDisks: func() []string { return dataDisks },
		Changed: func() {}, Now: func() time.Time { return clock.now }}
	y.scrub(s)
	return s, clock
}

func (y *poolFixture) scrub(s *Scrubber) *inventory.Pool {
	y.Helper()
	if err := s.ScrubIfDue(y.Context()); err != nil {
		y.Fatal(err)
	}
	return y.awaitPool(func(*inventory.Pool) bool { return true })
}

func (y *poolFixture) awaitPool(want func(*inventory.Pool) bool) *inventory.Pool {
	y.Helper()
	var p *inventory.Pool
	var err error
	reached := testbed.Poll(func() bool {
		p, err = y.Pool()
		return p != nil && want(p)
	})
	if !reached {
		y.Fatalf("the pool is %+v, %v", p, err)
	}
	return p
}

// whileClosed calls f between closing and opening the pool, and reads no file.
func (y *poolFixture) whileClosed(f func()) {
	y.Helper()
	pools, err := y.Pools()
	if err == nil {
		err = y.Release(pools[0])
	}
	if f(); err == nil {
		pools[0].Imported = false
		err = y.Import(pools[0])
	}
	if err != nil {
		y.Fatal(err)
	}
}

// corruptData overwrites each block in a range of a device that is not blank, except btrfs's superblocks.
func corruptData(t *testing.T, device string, from, to int64) {
	// The kernel may refuse writes to a mounted device.
	if file, err := os.ReadFile("/sys/block/" + filepath.Base(device) + "/loop/backing_file"); err == nil {
		device = strings.TrimSpace(string(file))
	}
	f, err := os.OpenFile(device, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	block, blank, garbage := make([]byte, 64<<10), make([]byte, 64<<10), bytes.Repeat([]byte{0x5a}, 64<<10)
	for off := from; off < to && err == nil; off += int64(len(block)) {
		if _, err = f.ReadAt(block, off); !bytes.Equal(block, blank) && off != 64<<20 {
			_, err = f.WriteAt(garbage, off)
		}
	}
	if err = errors.Join(err, f.Sync()); err != nil {
		t.Fatal(err)
	}
}

// corruptMirror destroys the copy on the first disk of a mounted btrfs pool.
func (y *poolFixture) corruptMirror(names []string) {
	hosttest.MustRun(y.T, "btrfs", "filesystem", "sync", y.VarDir())
	corruptData(y.T, "/dev/"+names[0], 1<<20, poolDisk)
}

func testCorruptedMirror(y *poolFixture, names []string) {
	s, clock := y.newScrubber()
	y.corruptMirror(names)
	if p := y.scrub(s); !p.Scrub.FinishedAt.IsZero() || !p.Scrub.DueAt.After(clock.now) {
		y.Errorf("before the scrub is due: %+v", p.Scrub)
	}
	clock.pass(2 * inventory.ScrubPeriod)
	p := y.scrub(s)
	y.Logf("%s; scrub %s", p.Health(), inventory.DescribeScrub(p.Scrub))
	if !p.Scrub.FinishedAt.Equal(clock.now) || p.Scrub.RepairedBytes == 0 || p.Scrub.Unrepaired > 0 || p.Scrub.Running {
		y.Errorf("the scrub: %+v", p.Scrub)
	}
	y.reopen()
	after := y.scrub(s)
	want := "degraded (/dev/" + names[0] + " in its raid1 has "
	if !strings.HasPrefix(after.Health(), want) || strings.Contains(after.Health(), ";") || after.Scrub != p.Scrub {
		y.Errorf("after a reboot: %s, %+v", after.Health(), after.Scrub)
	}
	y.replace(2, 0, "")
	y.expectHealth("healthy")
	y.reopen()
}

func testErrorsClear(y *poolFixture, names []string) {
	s, clock := y.newScrubber()
	y.corruptMirror(names)
	clock.pass(2 * inventory.ScrubPeriod)
	if p := y.scrub(s); !p.Degraded() {
		y.Errorf("after the repair: %s", p.Health())
	}
	clock.pass(2 * inventory.ScrubPeriodAfterErrors)
	if p := y.scrub(s); p.Health() != "healthy" || p.Scrub.RepairedBytes > 0 || !p.Scrub.FinishedAt.Equal(clock.now) {
		y.Errorf("after a clean scrub: %s, %+v", p.Health(), p.Scrub)
	}
}

func testInterruptedScrub(y *poolFixture) {
	defer func(n uint32) { scrubSlice = n }(scrubSlice)
	scrubSlice = 1
	b, run := &btrfs{y.PoolManager}, new(scrubRun)
	type position struct{ device, offset uint64 }
	var whole, pieces []position
	note := func(to *[]position) { *to = append(*to, position{run.Device, run.Offset}) }
	if _, err := b.scrub(y.Context(), run, func() error { note(&whole); return nil }); err != nil || len(whole) < 6 {
		y.Fatalf("checkpoints %v, %v", whole, err)
	}
	*run = scrubRun{}
	for err := errScrubInterrupted; err == errScrubInterrupted; {
		ctx, cancel := context.WithCancel(y.Context())
		_, err = b.scrub(ctx, run, func() error { note(&pieces); cancel(); return nil })
		cancel()
	}
	if !slices.Equal(pieces, whole) {
		y.Errorf("the interrupted scrub went through %v, want %v", pieces, whole)
	}

	// This scrub never ends by itself.
	started, ended := make(chan struct{}), make(chan error)
	go func() {
		run, start := new(scrubRun), sync.OnceFunc(func() { close(started) })
		_, err := b.scrub(y.Context(), run, func() error { start(); run.Offset = 0; return nil })
		start()
		ended <- err
	}()
	<-started
	y.replace(2, 0, "")
	if err := <-ended; err != errScrubInterrupted {
		y.Errorf("the scrub during a replacement: %v", err)
	}
}

// underSignals calls f while its thread receives the signal with which Go preempts goroutines.
func underSignals(f func()) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	thread := unix.Gettid()
	var sender sync.WaitGroup
	defer sender.Wait()
	sender.Go(func() {
		for range 2000 {
			unix.Tgkill(os.Getpid(), thread, unix.SIGURG)
			time.Sleep(100 * time.Microsecond) // pacing: the signals are load
		}
	})
	f()
}

func testCorruptedDataDisk(y *poolFixture, device string) {
	at, block := y.TempDir(), bytes.Repeat([]byte("only copy"), 100)
	hosttest.MustRun(y.T, "mkfs.btrfs", "-q", device)
	hosttest.MustRun(y.T, "mount", device, at)
	defer unix.Unmount(at, 0)
	if err := os.WriteFile(filepath.Join(at, "file"), bytes.Repeat(block, 200), 0o600); err != nil {
		y.Fatal(err)
	}
	hosttest.MustRun(y.T, "btrfs", "filesystem", "sync", at)
	corruptData(y.T, device, 13<<20, 21<<20) // the first data extent of a new file system
	s, clock := y.newScrubber(at)
	clock.pass(2 * inventory.ScrubPeriod)
	underSignals(func() { y.scrub(s) })
	p := s.DataDiskStatus()[at]
	if p == nil || p.Scrub.Unrepaired == 0 || !strings.HasPrefix(p.Health(), "damaged") {
		y.Fatalf("the data disk: %+v", p)
	}
	if _, m := p.Find(diskIdentity(1)); m == nil || m.Errors.Checksum == 0 {
		y.Errorf("its errors: %+v", m)
	}
}
