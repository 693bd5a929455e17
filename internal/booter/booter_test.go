package booter

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/image"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/testbed"
)

// TestFirstBoot follows a new machine: it is ignored, reported and admitted, and then
// uses DHCP, TFTP and HTTP in the same order as firmware and iPXE.
func TestFirstBoot(t *testing.T) {
	p := newFakePlane()
	ref := p.addImage("enroll-1", "the kernel", "the initrd")
	p.do(func() {
		p.policy.EnrollmentImage, p.policy.Networks = ref, adminNetwork()
		p.admit = func(s api.Sighting, r api.BootRecord) api.BootRecord {
			if r.State == api.Discovered {
				r.State, r.Network, r.Address = api.Enrolling, "admin", "10.77.0.101"
			}
			return r
		}
	})
	b, _ := run(t, loopbackConfig(t, p))
	waitStaged(t, b, ref)
	f := newFirmware(t, b, mac(1), 7)
	ack := f.lease()
	if string(ack.Get(dhcp.OptBootFile)) != "52-54-00-77-00-01/snponly.efi" || ack.YIAddr.String() != "10.77.0.101" ||
		string(ack.Get(dhcp.OptVendorInfo)) != "\x06\x01\x08\xff" || string(ack.Get(dhcp.OptRelayInfo)) != "\x01\x03br1\x13\x00" {
		t.Fatalf("%+v", ack)
	}
	if got, err := tftpGet(t, b, string(ack.File), 1468, 4); err != nil || len(got) != 170001 {
		t.Fatalf("loader: %d bytes, %v", len(got), err)
	}
	f.ipxe = true
	url := string(f.lease().File)
	start := httpGet(t, url, 200)
	script := strings.Replace(url, "start.ipxe", "script.ipxe", 1)
	if !strings.Contains(start, script+"?uuid=${uuid}&serial=${serial:uristring}") {
		t.Fatalf("first stage:\n%s", start)
	}
	body := httpGet(t, script+"?uuid=00112233-4455-6677-8899-aabbccddeea1&serial=SN%201&product=x", 200)
	for _, want := range []string{"muster.mac=" + mac(1), "muster.ip=10.77.0.101/16", "muster.gw=10.77.0.254", "muster.mode=enroll", "muster.bus=guest:s3cret:127.0.0.1:"} {
		if !strings.Contains(body, want) {
			t.Errorf("no %s in\n%s", want, body)
		}
	}
	var files []string
	for _, w := range strings.Fields(body) {
		if strings.Contains(w, "/file/") {
			files = append(files, httpGet(t, w, 200))
		}
	}
	if strings.Join(files, "|") != "the kernel|the initrd" {
		t.Errorf("files %q", files)
	}
	testbed.WaitFor(t, "the service tag is reported", func() bool {
		for _, s := range p.sightings() {
			if s.ServiceTag == "SN 1" && s.UUID == "00112233-4455-6677-8899-aabbccddeea1" && s.Arch == 7 && s.CircuitID == "br1" {
				return true
			}
		}
		return false
	})
	if got := b.seenMACs("00112233-4455-6677-8899-aabbccddeea1"); len(got) != 1 || got[0] != mac(1) {
		t.Errorf("MACs of the machine: %v", got)
	}
	if p.most > 1 {
		t.Errorf("%d concurrent reports, want at most 1", p.most)
	}
}

func httpGet(t *testing.T, url string, want int) string {
	t.Helper()
	r, err := http.Get(url)
	if err != nil {
		t.Fatal(err)
	}
	defer r.Body.Close()
	b, err := io.ReadAll(r.Body)
	if err != nil || r.StatusCode != want {
		t.Fatalf("%s: %s, %v, %s", url, r.Status, err, b)
	}
	return string(b)
}

// TestProbe checks that a probed machine gets the first-stage script, and is admitted
// only after it reports an allowed service tag.
func TestProbe(t *testing.T) {
	p := newFakePlane()
	ref := p.addImage("enroll-1", "the kernel", "the initrd")
	p.do(func() {
		p.policy.EnrollmentImage, p.policy.Networks = ref, adminNetwork()
		p.admit = func(s api.Sighting, r api.BootRecord) api.BootRecord {
			switch {
			case r.State != api.Discovered:
			case s.ServiceTag == "RIGHT":
				r.State, r.Probe = api.Enrolling, false
			case s.ServiceTag != "":
				r.Probe, r.Address, r.Note = false, "", "service tag "+s.ServiceTag+" is not on the allowlist"
			default:
				r.Probe, r.Network, r.Address = true, "admin", "10.77.0.101"
			}
			return r
		}
	})
	b, _ := run(t, loopbackConfig(t, p))
	waitStaged(t, b, ref)
	for n, tag := range []string{"RIGHT", "WRONG"} {
		f := newFirmware(t, b, mac(n), 0)
		f.ipxe = true
		url := string(f.lease().File)
		httpGet(t, url, 200)
		script := strings.Replace(url, "start", "script", 1) + "?serial=" + tag
		if body := httpGet(t, script, 404); !strings.Contains(body, "service tag") {
			t.Errorf("response to a probed machine = %q", body)
		}
		if tag == "RIGHT" {
			testbed.WaitFor(t, "the machine is admitted", func() bool {
				r, err := http.Get(script)
				if err != nil {
					t.Fatal(err)
				}
				r.Body.Close()
				return r.StatusCode == 200
			})
		} else {
			testbed.WaitFor(t, "the machine is rejected", func() bool {
				r, _ := b.Directory().Record(mac(n))
				return r.Note != ""
			})
			httpGet(t, url, 404)
			if a := f.ask(f.message(dhcp.Discover), 50*time.Millisecond); a != nil {
				t.Errorf("a rejected machine got a reply: %+v", a)
			}
		}
	}
}

// TestControlPlaneOutage checks that known machines boot during an outage, even after a
// booter restart. Unknown machines are ignored, and are reported once the control plane
// is back.
func TestControlPlaneOutage(t *testing.T) {
	t.Parallel()
	p := newFakePlane()
	ref := p.addImage("node-1", "the kernel", "the initrd")
	p.do(func() { p.policy.Networks = adminNetwork() })
	p.set(enrolledRecord(1, ref))
	cfg := loopbackConfig(t, p)
	b, stop := run(t, cfg)
	waitStaged(t, b, ref)
	stop()

	p.do(func() { p.down = true })
	log := new(testbed.Buffer)
	cfg.Log = slog.New(slog.NewTextHandler(log, nil))
	b, stop = run(t, cfg)
	waitStaged(t, b, ref) // loaded from disk and verified
	f := newFirmware(t, b, mac(1), 7)
	f.ipxe = true
	url := strings.Replace(string(f.lease().File), "start", "script", 1)
	if body := httpGet(t, url, 200); !strings.Contains(body, "muster.mode=node") {
		t.Errorf("%s", body)
	}
	unknown := newFirmware(t, b, mac(2), 7)
	if a := unknown.ask(unknown.message(dhcp.Discover), 50*time.Millisecond); a != nil {
		t.Errorf("an unknown machine got a reply: %+v", a)
	}
	testbed.WaitFor(t, "the ignored request is logged", func() bool {
		return strings.Contains(log.String(), "mac="+mac(2)) && strings.Contains(log.String(), "reason=unknown")
	})
	if b.Directory().Live() || len(p.sightings()) != 0 {
		t.Error("the control plane was reached during the outage")
	}
	p.do(func() { p.down = false })
	testbed.WaitFor(t, "the unknown machine is reported after the outage", func() bool {
		for _, s := range p.sightings() {
			if s.MAC == mac(2) {
				return true
			}
		}
		return false
	})
	testbed.WaitFor(t, "the directory is live again", func() bool { return b.Directory().Live() })
	stop()
	if p.blobGets != 2 {
		t.Errorf("fetched %d blobs in both runs, want 2", p.blobGets)
	}
}

// TestFeedOverridesCacheAtStartup checks that changes made while the booter was down
// override its cache, and that requests are answered once it has caught up.
func TestFeedOverridesCacheAtStartup(t *testing.T) {
	testbed.WaitFor(t, "a booter to catch up within catchUpTimeout", func() bool { return restartWithStaleCache(t) })
}

// restartWithStaleCache fails the test if a restarted booter serves a machine that was decommissioned while
// it was down. After catchUpTimeout the booter rightly serves from its cache, so if the test has stalled
// for that long, a reply proves nothing and the result is false.
func restartWithStaleCache(t *testing.T) (isConclusive bool) {
	p := newFakePlane()
	ref := p.addImage("node-1", "the kernel", "the initrd")
	p.do(func() { p.policy.Networks = adminNetwork() })
	p.set(enrolledRecord(1, ref))
	p.set(enrolledRecord(2, ref))
	cfg := loopbackConfig(t, p)
	b, stop := run(t, cfg)
	waitStaged(t, b, ref)
	stop()

	gone := enrolledRecord(1, ref)
	gone.State = api.BootDecommissioned
	p.set(gone)
	hold := make(chan struct{})
	release := sync.OnceFunc(func() { close(hold) })
	p.do(func() { p.hold = hold })
	defer release() // shutdown waits for the feed
	began := time.Now()
	b, _ = run(t, cfg)
	f, other := newFirmware(t, b, mac(1), 7), newFirmware(t, b, mac(2), 7)
	isIgnored := func(when string) bool {
		a := f.ask(f.message(dhcp.Discover), 50*time.Millisecond)
		if a != nil && time.Since(began) < catchUpTimeout {
			t.Fatalf("a decommissioned machine is served %s: %+v", when, a)
		}
		return a == nil
	}
	for range 6 { // retry like firmware, long enough for the cache to load
		if !isIgnored("from the cache") {
			return false
		}
	}
	p.do(func() { p.hold = nil })
	release()
	other.lease()
	return isIgnored("after the feed has responded")
}

// TestDamagedCache checks that the booter starts with an unreadable cache.
func TestDamagedCache(t *testing.T) {
	p := newFakePlane()
	cfg := loopbackConfig(t, p)
	if err := os.WriteFile(filepath.Join(cfg.Dir, "directory.json"), []byte(`{"records":[{`), 0o600); err != nil {
		t.Fatal(err)
	}
	b, _ := run(t, cfg)
	testbed.WaitFor(t, "the directory is live", func() bool { return b.Directory().Live() })
}

// TestStaging checks that incomplete images are not served and corrupt ones are fetched
// again.
func TestStaging(t *testing.T) {
	p := newFakePlane()
	ref := p.addImage("node-1", "the kernel", "the initrd")
	p.do(func() { p.policy.Networks, p.truncate = adminNetwork(), true })
	p.set(enrolledRecord(1, ref))
	cfg := loopbackConfig(t, p)
	b, stop := run(t, cfg)
	testbed.WaitFor(t, "the failure is reported", func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		return len(p.status.Errors) == 1 && strings.Contains(p.status.Errors[0], "node-1")
	})
	f := newFirmware(t, b, mac(1), 7)
	if a := f.ask(f.message(dhcp.Discover), 50*time.Millisecond); a != nil {
		t.Fatal("a machine was offered an image that is not staged")
	}
	p.do(func() { p.truncate = false })
	waitStaged(t, b, ref)
	testbed.WaitFor(t, "the staged image is reported", func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		return len(p.status.Staged) == 1 && p.status.Staged[0] == ref.Digest && len(p.status.Errors) == 0
	})
	stop()

	var blob string
	filepath.WalkDir(filepath.Join(cfg.Dir, "blobs"), func(path string, d fs.DirEntry, err error) error {
		if err == nil && d.Type().IsRegular() {
			blob = path
		}
		return err
	})
	if err := os.WriteFile(blob, []byte("damaged"), 0o644); err != nil {
		t.Fatal(err)
	}
	p.do(func() { p.blobGets = 0 })
	b, _ = run(t, cfg)
	waitStaged(t, b, ref)
	if raw, err := os.ReadFile(blob); err != nil || string(raw) == "damaged" || p.blobGets != 1 {
		t.Errorf("%q, %v, %d fetched", raw, err, p.blobGets)
	}
}

// A file that is already on disk must be verified even if no readable manifest names it.
func TestDamagedFileWithoutManifestIsFetchedAgain(t *testing.T) {
	p := newFakePlane()
	ref := p.addImage("node-1", "the kernel", "the initrd")
	p.set(enrolledRecord(1, ref))
	cfg := loopbackConfig(t, p)
	b, stop := run(t, cfg)
	waitStaged(t, b, ref)
	stop()

	kernel := image.DigestOf([]byte("the kernel"))
	blob, _ := b.stage.blobs.Path(kernel)
	for _, path := range []string{blob, b.stage.manifestPath(ref.Digest)} {
		if err := os.Truncate(path, 5); err != nil {
			t.Fatal(err)
		}
	}
	b, _ = run(t, cfg)
	waitStaged(t, b, ref)
	if err := b.stage.blobs.Check(kernel); err != nil {
		t.Error(err)
	}
}

func TestFileLostWhileServingIsFetchedAgain(t *testing.T) {
	b, _ := startServing(t)
	path, _ := b.stage.blobs.Path(image.DigestOf([]byte(kernel)))
	for name, damage := range map[string]func(string) error{
		"deleted":   os.Remove,
		"truncated": func(path string) error { return os.Truncate(path, 5) },
	} {
		if err := damage(path); err != nil {
			t.Fatal(err)
		}
		testbed.WaitFor(t, "the "+name+" kernel is served again", func() bool {
			r, err := http.Get(fileURL(b, "52-54-00-77-00-01"))
			if err != nil {
				t.Fatal(err)
			}
			defer r.Body.Close()
			body, _ := io.ReadAll(r.Body)
			if r.StatusCode == http.StatusOK && string(body) != kernel {
				t.Fatalf("%s: %d bytes were served as the kernel, which has %d", name, len(body), len(kernel))
			}
			return r.StatusCode == http.StatusOK
		})
	}
}

func TestUnusedImagesAreDeleted(t *testing.T) {
	p := newFakePlane()
	oldest := p.addImage("oldest", "the oldest kernel", "a shared initrd")
	p.do(func() { p.policy.Networks = adminNetwork() })
	p.set(enrolledRecord(1, oldest))
	cfg := loopbackConfig(t, p)
	b, _ := run(t, cfg)
	waitStaged(t, b, oldest)
	var digests []string
	for i := range keptImages + 4 {
		ref := p.addImage(fmt.Sprint("node-", i), fmt.Sprint("kernel ", i), "a shared initrd")
		p.set(enrolledRecord(2, ref))
		waitStaged(t, b, ref)
		digests = append(digests, ref.Digest)
	}
	want := append(digests[len(digests)-1-keptImages:], oldest.Digest)
	slices.Sort(want)
	testbed.WaitFor(t, "only the referenced and the latest images are left", func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		manifests, _ := os.ReadDir(b.stage.dir)
		blobs, _ := b.stage.blobs.List()
		return slices.Equal(p.status.Staged, want) && len(manifests) == len(want) && len(blobs) == len(want)+1
	})
	for _, digest := range want {
		if missing := b.stage.blobs.Missing(*b.stage.lookup(digest)); len(missing) > 0 {
			t.Errorf("image %s has lost %v", digest, missing)
		}
	}
}

// TestCloudImageFileIsStagedOnlyForAnInstall also checks that a corrupt file is fetched again.
func TestCloudImageFileIsStagedOnlyForAnInstall(t *testing.T) {
	p, content := newFakePlane(), []byte("the disk")
	file := api.ImageFile{Role: image.DiskRole, Digest: image.DigestOf(content), Size: int64(len(content))}
	i := api.Image{Name: "noble", Kind: api.CloudImage, Variants: []api.ImageVariant{{Arch: "amd64", Files: []api.ImageFile{file},
		Disk: &api.DiskImage{Size: 1 << 30, Digest: file.Digest, Firmware: []string{"uefi"}}}}}
	ref := api.ImageRef{Name: i.Name, Digest: image.Digest(i)}
	p.do(func() { p.policy.Networks, p.images[ref.Digest], p.blobs[file.Digest] = adminNetwork(), i, content })
	p.set(enrolledRecord(1, &ref))
	b, _ := run(t, loopbackConfig(t, p))
	waitStaged(t, b, &ref)
	if b.stage.blobs.Has(file.Digest) || b.stage.isInstallable(ref.Digest) {
		t.Fatal("the file was fetched for a machine that is already installed")
	}
	path, _ := b.stage.blobs.Path(file.Digest)
	if err := os.WriteFile(path, []byte("damaged"), 0o644); err != nil {
		t.Fatal(err)
	}
	p.do(func() {
		p.installs = []api.Install{{ServerUUID: "11111111-2222-3333-4444-555555555555", Attempt: 1, CloudImage: ref}}
	})
	testbed.WaitFor(t, "the file is staged", func() bool { return b.stage.isInstallable(ref.Digest) })
	if err := b.stage.blobs.Check(file.Digest); err != nil {
		t.Error(err)
	}
}

func TestListenValidatesConfig(t *testing.T) {
	p := newFakePlane()
	for name, f := range map[string]func(*Config){
		"no control":                      func(c *Config) { c.Control = nil },
		"bus password":                    func(c *Config) { c.BusPassword = "a:b" },
		"no address":                      func(c *Config) { c.Address = netip.Addr{} },
		"any port of a missing interface": func(c *Config) { c.Address, c.Interface = netip.Addr{}, "no-such-link" },
		"any port of a missing address":   func(c *Config) { c.Address = parseAddr("192.0.2.1") },
	} {
		cfg := loopbackConfig(t, p)
		f(&cfg)
		if b, err := Listen(cfg); err == nil {
			b.Close()
			t.Errorf("%s was accepted", name)
		}
	}
	cfg := loopbackConfig(t, p)
	cfg.Ports = Ports{-1, -1, 0, -1, -1}
	b, err := Listen(cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()
	if got := b.Ports(); got.DHCP != -1 || got.TFTP != -1 || got.HTTP <= 0 || got.Bus != -1 {
		t.Errorf("%+v", got)
	}
}

// TestFeedRewindReloadsDirectory checks that the booter reloads everything when the
// feed position moves backward.
func TestFeedRewindReloadsDirectory(t *testing.T) {
	p := newFakePlane()
	p.do(func() { p.seq = 100 })
	p.set(enrolledRecord(1, nil))
	cfg := loopbackConfig(t, p)
	b, _ := run(t, cfg)
	testbed.WaitFor(t, "the record is known", func() bool { _, ok := b.Directory().Record(mac(1)); return ok })
	p.do(func() { p.records, p.seq = map[string]api.BootRecord{}, 5 })
	p.set(enrolledRecord(2, nil))
	testbed.WaitFor(t, "the directory follows", func() bool {
		_, one := b.Directory().Record(mac(1))
		_, two := b.Directory().Record(mac(2))
		return !one && two
	})

	// After a recovery the position may be higher than before; only the incarnation tells.
	p.do(func() { p.records, p.seq, p.incarnation = map[string]api.BootRecord{}, 200, 1 })
	testbed.WaitFor(t, "the lost record is dropped", func() bool { _, ok := b.Directory().Record(mac(2)); return !ok })
	testbed.WaitFor(t, "the checkpoint is on disk, although no further response comes", func() bool {
		text, _ := os.ReadFile(filepath.Join(cfg.Dir, "checkpoint"))
		return strings.Contains(string(text), "\n201\n")
	})
}

// TestUnknownSightingsAreBounded checks that forged MACs cannot grow the sightings
// without limit.
func TestUnknownSightingsAreBounded(t *testing.T) {
	tl := &counters{}
	s := newSightings("b", newFakePlane(), newDirectory(), slog.New(slog.DiscardHandler), tl)
	now := time.Unix(1795000000, 0)
	for n := range maxUnknownSightings + 1000 {
		m, _ := dhcp.ParseMAC(mac(n))
		s.mu.Lock()
		if e := s.entryFor(m, false, now); e != nil && !e.queued {
			s.markDue(m, e)
		}
		s.mu.Unlock()
	}
	if len(s.seen) != maxUnknownSightings || len(s.queue) != maxUnknownSightings || tl.snapshot()["sightings_dropped"] != 1000 {
		t.Errorf("%d seen, %d queued, %v", len(s.seen), len(s.queue), tl.snapshot())
	}
	// Reported machines are evicted after a while.
	for len(s.queue) > 0 {
		macs, _ := s.takeBatch()
		s.finishBatch(macs, true)
	}
	m, _ := dhcp.ParseMAC("00:00:00:00:00:01")
	if s.entryFor(m, false, now.Add(time.Hour)) == nil || len(s.seen) != 1 {
		t.Errorf("%d seen", len(s.seen))
	}
}

// A revokingPlane is unreachable at first, and then refuses the booter's key.
type revokingPlane struct {
	*fakePlane
	wasCalled bool
}

func (p *revokingPlane) Feed(context.Context, string, int64, time.Duration) (api.BooterFeed, error) {
	if !p.wasCalled {
		p.wasCalled = true
		return api.BooterFeed{}, errDown
	}
	return api.BooterFeed{}, api.Problemf(api.CodeUnauthenticated, "unknown key")
}

func TestRefusedKeyIsLogged(t *testing.T) {
	p, log := newFakePlane(), new(testbed.Buffer)
	cfg := loopbackConfig(t, p)
	cfg.Control, cfg.Log = &revokingPlane{fakePlane: p}, slog.New(slog.NewTextHandler(log, nil))
	run(t, cfg)
	testbed.WaitFor(t, "the advice to join again", func() bool { return strings.Contains(log.String(), keyRefusedMessage) })
}

func TestDenialLogIsRateLimited(t *testing.T) {
	log := new(testbed.Buffer)
	tl := &counters{}
	s := newDenialLog(slog.New(slog.NewTextHandler(log, nil)), tl)
	now := time.Unix(1795000000, 0)
	d := decision(mac(1))
	for range 100 {
		s.record(0, &d, now)
	}
	if n := strings.Count(log.String(), "\n"); n != 1 {
		t.Errorf("%d log lines for one repeated denial, want 1", n)
	}
	s.record(0, &d, now.Add(denialLogInterval))
	for n := range 1000 {
		d := decision(mac(n + 2))
		s.record(0, &d, now.Add(denialLogInterval))
	}
	if n := strings.Count(log.String(), "\n"); n != 1+logBurst {
		t.Errorf("%d log lines for a burst of 1000 forged MACs", n)
	}
	if got := tl.snapshot(); got["dhcp_silent_unknown"] != 1101 || got["logs_suppressed"] != 1001-logBurst {
		t.Errorf("%v", got)
	}
}

// TestShutdownIsReported checks that a stopping booter reports that it has stopped and
// has no sessions.
func TestShutdownIsReported(t *testing.T) {
	p := newFakePlane()
	r := enrolledRecord(1, nil)
	r.State, r.Address = api.Enrolling, "127.0.0.1"
	p.set(r)
	cfg := loopbackConfig(t, p)
	cfg.Enroll = newFakeControl()
	b, stop := run(t, cfg)
	testbed.WaitFor(t, "the record is known and the first status is reported", func() bool {
		_, ok := b.Directory().Record(r.MAC)
		return ok && p.lastStatus().Run != ""
	})
	if first := p.lastStatus(); first.Stopped {
		t.Errorf("first status has Stopped set: %+v", first)
	}
	conn, err := busclient.Dial(t.Context(), busclient.Options{Addr: fmt.Sprintf("127.0.0.1:%d", b.Ports().Bus), User: cfg.BusUser, Password: cfg.BusPassword, UUID: uuidA, MAC: r.MAC})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	testbed.WaitFor(t, "the machine has a session", func() bool { return len(b.status().Sessions) == 1 })
	stop()
	last := p.lastStatus()
	if !last.Stopped || len(last.Sessions) != 0 || last.Run == "" || last.Run != b.bus.run || last.Booter != cfg.Name {
		t.Errorf("final status = %+v", last)
	}
	// Shutdown succeeds even if the report fails.
	b2, stop := run(t, loopbackConfig(t, p))
	testbed.WaitFor(t, "the next run reports", func() bool { return p.lastStatus().Run == b2.bus.run })
	p.do(func() { p.down = true })
	stop()
	if last := p.lastStatus(); last.Stopped {
		t.Errorf("shutdown was reported during the outage: %+v", last)
	}
}

func (p *fakePlane) lastStatus() api.BooterStatus {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.status
}
