package storage

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/toolout"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/tool"
	"muster.internal/internal/ondisk"
	"muster.internal/internal/sys/stall"
)

// A poolEditor removes and adds disks in this machine's open pool. Slow operations
// continue in the background, and a later apply checks on them.
type poolEditor interface {
	scrubTarget
	// detach takes the member m of the group g out of service, and reattach returns a detached member to the pool.
	detach(g *inventory.PoolGroup, m *inventory.PoolMember) error
	reattach(m *inventory.PoolMember) error
	// replace replaces member m with disk d. The argument stale says that d was once a member of this
	// same pool, and still holds the pool's outdated data.
	replace(m *inventory.PoolMember, d api.Disk, stale bool) error
	// rebalance restores redundancy for data that was written while a disk was missing.
	rebalance() error
}

// statusTimeout is how long a pool or a btrfs data disk has to report its state. That includes the time for
// which ondisk.Inspect waits for a member that hangs.
const statusTimeout = 45 * time.Second

// Pool returns the current state of the machine's pool, or nil if none is open.
func (m *PoolManager) Pool() (*inventory.Pool, error) {
	return stall.Within(statusTimeout, "the storage pool", func() (*inventory.Pool, error) {
		_, p, err := m.openPool()
		return p, err
	})
}

// openPool returns the state of the pool that is already open, and its editor. The state is nil if no pool of
// this machine is open. Unlike newZFS, it does not start zfs-fuse.
func (m *PoolManager) openPool() (poolEditor, *inventory.Pool, error) {
	if b := (&btrfs{m}); b.isMounted() {
		p, err := b.status()
		return b, p, err
	}
	root := &mirror{m}
	p, err := root.status()
	if err != nil {
		return nil, nil, err
	}
	if p != nil {
		return root, p, nil
	}
	if _, err := exec.LookPath("zpool"); err != nil {
		return nil, nil, nil
	}
	z := &zfs{m: m, fuse: !hardware.Exists(m.Sys, "module/zfs")}
	p, err = z.status()
	return z, p, err
}

// poolDisks maps the device and partition paths that a pool uses to disks.
type poolDisks struct {
	m    *PoolManager
	all  []api.Disk
	kind string // the kind of api.Content that the pool's disks have
	guid string // GUID of the pool
}

func (m *PoolManager) poolDisks(kind, guid string) (*poolDisks, error) {
	all, err := hardware.ReadDisks(m.Sys, m.Proc, m.Dev)
	return &poolDisks{m, all, kind, guid}, err
}

// diskAt returns the disk at the given device name or path, which comes from the pool's status. It also
// reports whether that disk belongs to this pool, because another disk may have been plugged in there.
func (k *poolDisks) diskAt(name string) (d api.Disk, found bool) {
	if !strings.HasPrefix(name, "/") {
		name = path.Join(k.m.Dev, name)
	}
	if to, err := filepath.EvalSymlinks(name); err == nil {
		name = to
	}
	i := slices.IndexFunc(k.all, func(d api.Disk) bool { return name == d.Path || partitionOf(name, d.Path) })
	if i < 0 {
		return d, false
	}
	found, _ = k.belongsToPool(k.all[i])
	return k.all[i], found
}

// belongsToPool reads the labels on a disk, and reports whether one of them is this pool's.
func (k *poolDisks) belongsToPool(d api.Disk) (bool, error) {
	all, err := ondisk.Inspect(d.Path, func(f *os.File) ([]api.Content, error) {
		// OpenZFS writes its labels past the page cache, which may still hold the blank disk.
		unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED)
		return ondisk.Contents(f, d.Size)
	})
	return slices.ContainsFunc(all, func(c api.Content) bool {
		if c.Kind == k.kind+" spare" || c.Kind == k.kind+" cache" {
			// The label of a ZFS spare or cache disk may name no pool.
			return c.GUID == k.guid || c.GUID == ""
		}
		return c.Kind == k.kind && c.GUID == k.guid
	}), err
}

// partitionOf reports whether the first device path is a partition of the second, as sda1 is of sda. If a
// disk's name ends in a digit, a "p" precedes the partition number, as in nvme0n1p1.
func partitionOf(name, disk string) bool {
	rest, ok := strings.CutPrefix(name, disk)
	if last := disk[len(disk)-1]; ok && last >= '0' && last <= '9' {
		rest, ok = strings.CutPrefix(rest, "p")
	}
	n, err := strconv.Atoi(rest)
	return ok && err == nil && n > 0
}

var zfsStates = map[string]inventory.MemberState{
	"ONLINE": inventory.MemberOnline, "AVAIL": inventory.MemberOnline, "INUSE": inventory.MemberOnline,
	"OFFLINE": inventory.MemberOffline, "DEGRADED": inventory.MemberFailing, "FAULTED": inventory.MemberFailing,
	"UNAVAIL": inventory.MemberAbsent, "REMOVED": inventory.MemberAbsent,
}

// A statusTree holds the parser state for the indented tree that `zpool status` prints.
type statusTree struct {
	pool  inventory.Pool
	class string // the group type of the current section, such as "log"; "" in the data section
	// shared holds the enclosing replacing-N and spare-N entries, outermost first.
	shared []sharedSlot
}

// A sharedSlot is a replacing-N or spare-N entry in the output of `zpool status`. Its children together fill the
// place of one disk. The first child is the original disk. Below replacing-N, the other children are replacing that
// disk. Below spare-N, they stand in for it until it is replaced.
type sharedSlot struct {
	spare           bool
	depth, children int
}

// These match the scan line of `zpool status`. For a sequential resilver, that line includes the name of
// the group of disks, in parentheses.
var (
	resilverRunning = regexp.MustCompile(`^resilver (\(\S+\) )?in progress`)
	resilverFailed  = regexp.MustCompile(`^resilver.* with ([1-9]\d* errors)`)
)

// parseStatus parses the output of `zpool status` for one pool. The line "scan:" shows only the latest
// scrub or resilver, so the pool's Scrub is empty after a resilver even if the pool was scrubbed before.
func parseStatus(text string) inventory.Pool {
	t := statusTree{pool: inventory.Pool{Kind: api.ZFS}}
	p := &t.pool
	inConfig := false // between the headings "config:" and "errors:", where the tree of disks is
	for line := range strings.Lines(text) {
		line = strings.TrimRight(line, "\n")
		word, rest, _ := strings.Cut(strings.TrimSpace(line), ": ")
		isScan := word == "scan" || word == "scrub"
		switch {
		case word == "config:":
			inConfig = true
		case word == "errors":
			inConfig = false
			if rest != "No known data errors" {
				p.Damaged = rest
			}
		case isScan && resilverRunning.MatchString(rest):
			p.Busy = "data is being copied to one of its disks"
		case isScan && resilverFailed.MatchString(rest):
			p.Damaged = "the last resilver ended with " + resilverFailed.FindStringSubmatch(rest)[1]
		case isScan && scrubEnded.MatchString(rest):
			m := scrubEnded.FindStringSubmatch(rest)
			at, _ := time.ParseInLocation(time.ANSIC, m[3], time.Local)
			p.Scrub = api.Scrub{FinishedAt: at.UTC(), RepairedBytes: zfsNumber(m[1]), Unrepaired: zfsNumber(m[2])}
		case isScan && strings.HasPrefix(rest, "scrub paused"):
			p.Scrub = api.Scrub{Running: true, Problem: "it is paused; resume it with zpool scrub " + api.PoolName}
		case isScan:
			p.Scrub = api.Scrub{Running: strings.HasPrefix(rest, "scrub in progress")}
		case inConfig && strings.HasPrefix(line, "\t"):
			t.addLine(line[1:])
		}
	}
	return *p
}

// vdevClasses maps the section headings of a pool's status to group types. All other
// sections hold data.
var vdevClasses = map[string]string{"logs": "log", "cache": "cache", "spares": "spare"}

// addLine parses one line of the tree in `zpool status`. An unindented line is the pool's name or a heading such as
// "logs". Each further level is indented by 2 spaces. A disk's line has the columns NAME STATE READ WRITE CKSUM.
func (t *statusTree) addLine(line string) {
	f := strings.Fields(line)
	if len(f) == 0 {
		return
	}
	p := &t.pool
	depth := len(line) - len(strings.TrimLeft(line, " "))
	isTopLevel := depth == 2
	kind, _, _ := strings.Cut(f[0], "-") // such as "mirror" in mirror-0

	// Leave the replacing-N and spare-N entries that have ended, and count the line as a child of the innermost.
	t.shared = slices.DeleteFunc(t.shared, func(s sharedSlot) bool { return s.depth >= depth })
	if n := len(t.shared); n > 0 {
		t.shared[n-1].children++
	}

	// Handle the lines that are not disks. A disk at the top level forms a group of its own.
	isPath := strings.Contains(f[0], "/")
	hasGroupName := kind == "mirror" || strings.HasPrefix(kind, "raidz") || strings.HasPrefix(kind, "draid")
	switch {
	case depth == 0:
		t.class = vdevClasses[f[0]]
		return
	case hasGroupName && !isPath:
		p.Groups = append(p.Groups, inventory.PoolGroup{Type: kind})
		return
	case kind == "replacing" || kind == "spare":
		if kind == "replacing" {
			p.Busy = "one of its disks is being replaced"
		}
		t.shared = append(t.shared, sharedSlot{spare: kind == "spare", depth: depth})
		if isTopLevel {
			p.Groups = append(p.Groups, inventory.PoolGroup{Type: "disk"})
		}
		return
	case len(f) < 2:
		return
	case isTopLevel:
		p.Groups = append(p.Groups, inventory.PoolGroup{Type: cmp.Or(t.class, "disk")})
	case len(p.Groups) == 0:
		return
	}

	state, known := zfsStates[f[1]]
	if !known {
		state = inventory.MemberFailing
	}
	m := inventory.PoolMember{Name: f[0], State: state}
	if len(f) >= 5 {
		m.Errors = inventory.PoolErrors{Read: zfsNumber(f[2]), Write: zfsNumber(f[3]), Checksum: zfsNumber(f[4])}
	}
	for _, s := range t.shared {
		switch {
		case s.children <= 1:
			// The disk is the original of this entry.
		case s.spare:
			m.Spare = true
		default:
			m.Incoming = true
		}
	}
	if strings.Contains(line, "(resilvering)") || strings.Contains(line, "(awaiting resilver)") {
		p.Busy = cmp.Or(p.Busy, "data is being copied to one of its disks")
		m.Incoming = m.Incoming || m.Spare // a spare provides no redundancy until it has all the data
	}
	addMember(&p.Groups[len(p.Groups)-1], m)
}

// zfsNumber parses a count or size as zpool prints it, such as 412, 13.2K or 0B. Other text counts as 0.
func zfsNumber(s string) int64 {
	const units = "KMGTP" // each is 1,024 times the one before
	s = strings.TrimSuffix(s, "B")
	scale := 1.0
	if i := strings.IndexAny(s, units); i > 0 && i == len(s)-1 {
		power := strings.IndexByte(units, s[i]) + 1
		scale = float64(int64(1) << (10 * power))
		s = s[:i]
	}
	n, _ := strconv.ParseFloat(s, 64)
	return int64(n * scale)
}

// scrubEnded matches the scan line of OpenZFS, and that of zfs-fuse, which omits what it repaired.
var scrubEnded = regexp.MustCompile(`^scrub (?:repaired (\S+)|completed) .* with (\d+) errors on (.+)`)

// addMember adds a disk to a ZFS group and updates the group's fault tolerance.
func addMember(g *inventory.PoolGroup, m inventory.PoolMember) {
	g.Members = append(g.Members, m)
	if m.Incoming || m.Spare {
		return // the disk shares its place with another, and adds no redundancy
	}
	switch {
	case g.Type == "mirror" && len(g.Members) > 1:
		g.FaultTolerance++
	case strings.HasPrefix(g.Type, "raidz") || strings.HasPrefix(g.Type, "draid"):
		// The digit after the letters, as in raidz2 or draid2:4d:6c:0s, is the number of parity disks. Plain
		// raidz has one.
		parity := strings.TrimLeft(g.Type, "draiz")
		g.FaultTolerance, _ = strconv.Atoi(cmp.Or(parity, "1")[:1])
	}
}

// identifyMembers sets the disk identity of each member of pool p. If a member's disk is not found, and the
// pool does not show it as offline, the disk was pulled without the pool noticing. That member is marked
// absent.
func (k *poolDisks) identifyMembers(p *inventory.Pool) {
	for i := range p.Groups {
		for n := range p.Groups[i].Members {
			m := &p.Groups[i].Members[n]
			if m.State == inventory.MemberAbsent {
				continue
			}
			if d, found := k.diskAt(m.Name); found {
				m.Identify(d)
			} else if m.State != inventory.MemberOffline {
				m.State = inventory.MemberAbsent
			}
		}
	}
}

// status returns the state of the open pool, or nil if there is none or it belongs to another machine.
func (z *zfs) status() (*inventory.Pool, error) {
	guid, err := z.importedGUID()
	if err != nil {
		return nil, nil // ZFS is not running
	}
	if guid == "" {
		return nil, nil // no pool is imported
	}
	if !z.m.ownsStamp(z.readStamp()) {
		return nil, nil // the pool does not carry this machine's UUID
	}
	p, err := z.readStatus()
	if err != nil {
		return nil, err
	}
	p.GUID = guid
	disks, err := z.m.poolDisks(disklayout.ContentPool, guid)
	if err != nil {
		return nil, err
	}
	disks.identifyMembers(&p)
	readScrubRecord(z.m.scrubFile(), guid).addTo(&p)
	return &p, nil
}

// readStatus returns the pool's own view of its members, without their identities.
func (z *zfs) readStatus() (inventory.Pool, error) {
	args := []string{"status"}
	if !z.fuse {
		args = append(args, "-P") // print the full paths of the devices
	}
	text, err := z.m.run("zpool", append(args, api.PoolName)...)
	return parseStatus(text), err
}

// ownsStamp reports whether stamp, the owner's UUID stored on a pool, is this machine's
// UUID.
func (m *PoolManager) ownsStamp(stamp string) bool {
	if m.UUID == "" {
		_, _ = m.Facts() // if this fails, the UUID stays empty and no pool counts as this machine's
	}
	return stamp != "" && m.UUID != "" && api.SameUUID(stamp, m.UUID)
}

// detach takes a disk out of service. Log, cache and spare disks are removed from the
// pool. A data disk is taken offline and keeps its slot for a replacement. zpool checks
// that this is safe.
func (z *zfs) detach(g *inventory.PoolGroup, m *inventory.PoolMember) error {
	verb := "offline"
	switch {
	case m.Spare:
		// Detaching an active spare only returns it to the list of spares, from which it is removed below.
		if _, err := z.m.run("zpool", "detach", api.PoolName, m.Name); err != nil {
			return err
		}
		verb = "remove"
	case m.Incoming:
		return z.cancelReplacement(m)
	case g.Auxiliary():
		verb = "remove"
	}
	_, err := z.m.run("zpool", verb, api.PoolName, m.Name)
	return err
}

// cancelReplacement detaches m, a new disk that is replacing another, so that the original stays. ZFS detaches
// the original by itself when the resilver ends, which may be at any moment, and detaching
// the new disk after that would shrink its mirror. A resilver cannot end while the new
// disk is offline. So cancelReplacement first takes the new disk offline, and then checks that the
// replacement is still unfinished.
func (z *zfs) cancelReplacement(m *inventory.PoolMember) error {
	if m.State != inventory.MemberOffline {
		if _, err := z.m.run("zpool", "offline", "-t", api.PoolName, m.Name); err != nil {
			return err
		}
	}
	p, err := z.readStatus()
	if err != nil {
		return errors.Join(err, z.reattach(m))
	}
	isStillIncoming := func(current inventory.PoolMember) bool { return current.Name == m.Name && current.Incoming }
	for _, g := range p.Groups {
		if slices.ContainsFunc(g.Members, isStillIncoming) {
			_, err := z.m.run("zpool", "detach", api.PoolName, m.Name)
			return err
		}
	}
	tooLate := errors.New("cannot remove the disk from the pool: it has already replaced the old disk, which cannot be undone")
	return errors.Join(tooLate, z.reattach(m))
}

func (z *zfs) reattach(m *inventory.PoolMember) error {
	_, err := z.m.run("zpool", "online", api.PoolName, m.Name)
	return err
}

func (z *zfs) replace(m *inventory.PoolMember, d api.Disk, stale bool) error {
	args := []string{"replace"}
	if stale {
		args = append(args, "-f")
	}
	_, err := z.m.run("zpool", append(args, api.PoolName, m.Name, d.Path)...)
	return err
}

// rebalance does nothing, because ZFS resilvers by itself.
func (z *zfs) rebalance() error { return nil }

// backgroundWait is how long startBackground waits for its tool to finish.
const backgroundWait = 15 * time.Second

var errCopyInProgress = errors.New("data is still being copied between disks; will check again")

// startBackground starts a tool that may run for hours, and waits at most backgroundWait for it to finish. If the
// tool takes longer, it keeps running, and the result is errCopyInProgress.
func (m *PoolManager) startBackground(name string, args ...string) error {
	cmd := exec.Command(name, args...)
	cmd.Env = []string{"PATH=" + tool.Path, "LC_ALL=C"}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	out := new(strings.Builder)
	cmd.Stdout, cmd.Stderr = out, out
	if err := cmd.Start(); err != nil {
		return err
	}
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	select {
	case err := <-ended:
		if err != nil {
			return fmt.Errorf("%s %s: %s (%v)", name, args[0], toolout.Cause(out.String(), 400), err)
		}
		return nil
	case <-time.After(backgroundWait):
		return errCopyInProgress
	}
}
