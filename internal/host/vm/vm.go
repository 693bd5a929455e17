// Package vm runs virtual machines on the local libvirt, and migrates them between agents.
//
// The libvirt domains are transient: libvirt keeps no definition of a stopped guest, so nothing but the agent
// can start one. Package migration decides when the agent may do so. In a migration, each of the two agents
// talks only to its own libvirtd, and tunnels QEMU's streams to the other agent.
package vm

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/domain/migration"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/flock"
)

// A Host manages the guests of this machine. It takes part in migrations only after Serve.
type Host struct {
	dir      string
	download Downloader
	server   *server // nil unless serving

	mu     sync.Mutex
	guests map[string]*guest
}

// A Downloader writes the content at a URL to w, and fails unless the content has the given resource.Hash.
type Downloader func(ctx context.Context, w io.Writer, url, hash string) error

// NewHost returns a Host that keeps its records below the agent's state directory.
func NewHost(stateDir string, download Downloader) *Host {
	return &Host{dir: filepath.Join(stateDir, "vms"), download: download, guests: map[string]*guest{}}
}

// A record is the saved state of one guest. It outlives the guest's declaration.
type record struct {
	migration.Record
	// VM is the definition that the guest was started with, without the download URLs of its disks.
	VM resource.VM `json:"vm"`
	// Declared is set until the guest is removed. Instruction is the migration instruction in the latest
	// declaration, and DeclaredFor is the placement that declared the guest there.
	Declared    bool                `json:"declared,omitempty"`
	Instruction *resource.Migration `json:"instruction,omitempty"`
	DeclaredFor string              `json:"declared_for,omitempty"`
	// Instance identifies the guest's current run, and BootID the boot of this machine in which that run
	// began. Both are empty if the agent has stopped the guest.
	Instance string `json:"instance,omitempty"`
	BootID   string `json:"boot_id,omitempty"`
	// BootedAt is when the guest was booted. It is zero if the guest arrived by a migration.
	BootedAt time.Time `json:"booted_at,omitzero"`
	// UsedDisks names the disks of the guest's latest run on this node.
	UsedDisks []string `json:"used_disks,omitempty"`
	// Addresses has the guest's IP addresses as of the last probe, so that they survive a restart of the agent.
	Addresses []string `json:"addresses,omitempty"`
	// CopiedMiB and PauseMillis say how much data the latest migration copied, and how long the guest was
	// paused. They are set on the source node, once it has given up the right to run the guest.
	CopiedMiB   int64 `json:"copied_mib,omitempty"`
	PauseMillis int64 `json:"pause_millis,omitempty"`
}

// A guest is what this process knows about a virtual machine beyond its record.
type guest struct {
	name string
	// changing is locked while the libvirt domain or its disks are changed, and for as long as the guest is
	// being transferred to or from another node.
	changing sync.Mutex
	saving   sync.Mutex
	wake     chan struct{}

	mu            sync.Mutex
	working       bool            // a goroutine is running server.work for this guest
	seen          domain          // the libvirt domain's state when it was last read
	copied, total int64           // the progress of the current transfer, in MiB
	transfer      string          // the ID of the migration attempt that has locked the mutex changing
	streams       context.Context // is canceled when that attempt's transfer ends
	endTransfer   context.CancelCauseFunc
	mac           net.HardwareAddr
	addresses     []string  // IP addresses of the current run, oldest first; the slice is replaced, never modified
	addressAt     time.Time // when the newest address was added
}

func (h *Host) guest(name string) *guest {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.guests[name] == nil {
		h.guests[name] = &guest{name: name, wake: make(chan struct{}, 1), seen: domain{state: resource.GuestUnknown}}
	}
	return h.guests[name]
}

func (h *Host) recordFile(name string) string { return filepath.Join(h.dir, name+".json") }

// load reads a guest's record. It returns the zero record if the guest has none.
func (h *Host) load(name string) (r record, err error) {
	unreadable := func(err error) error {
		return fmt.Errorf("cannot read %s, which says whether this node may run the guest: %w; "+
			"make sure that it runs nowhere else, then delete the file", h.recordFile(name), err)
	}
	text, err := os.ReadFile(h.recordFile(name))
	if errors.Is(err, fs.ErrNotExist) {
		return r, nil
	}
	if err != nil {
		return record{}, unreadable(err)
	}
	if err := json.Unmarshal(text, &r); err != nil {
		return record{}, unreadable(err)
	}
	return r, nil
}

// names returns the guests that have a record.
func (h *Host) names() (all []string) {
	files, _ := os.ReadDir(h.dir) // the directory is missing until the first guest is declared
	for _, f := range files {
		if name, ok := strings.CutSuffix(f.Name(), ".json"); ok {
			all = append(all, name)
		}
	}
	return all
}

// update changes a guest's record durably, and returns the result.
func (h *Host) update(name string, change func(*record)) (record, error) {
	g := h.guest(name)
	g.saving.Lock()
	defer g.saving.Unlock()
	before, after, err := h.save(name, change)
	if err != nil {
		return before, err
	}
	if h.server != nil && !reflect.DeepEqual(before, after) {
		h.server.recordChanged(g, before, after)
	}
	return after, nil
}

func (h *Host) save(name string, change func(*record)) (before, after record, err error) {
	lock, err := h.lockRecords()
	if err != nil {
		return before, after, fmt.Errorf("cannot lock %s: %w", h.dir, err)
	}
	defer lock.Close()
	if before, err = h.load(name); err != nil {
		return before, after, err
	}
	after = before
	change(&after)
	if reflect.DeepEqual(before, after) {
		return before, after, nil
	}
	text, err := json.Marshal(after)
	if err != nil {
		return before, after, err
	}
	return before, after, atomicfile.Replace(h.recordFile(name), text, 0o600)
}

// lockRecords locks the directory of the records, so that the agent and a muster-host command that runs
// beside it cannot change a record at the same time.
func (h *Host) lockRecords() (*flock.Lock, error) {
	if err := makeDirectory(h.dir, 0o700); err != nil {
		return nil, err
	}
	dir, err := os.Open(h.dir)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	return flock.Wait(ctx, dir)
}

// makeDirectory durably creates a directory whose parent exists.
func makeDirectory(dir string, mode fs.FileMode) error {
	err := os.Mkdir(dir, mode)
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	if err != nil {
		return err
	}
	return errors.Join(os.Chmod(dir, mode), atomicfile.SyncDir(filepath.Dir(dir)))
}

// define records the definition with which the guest is started.
func (r *record) define(v *resource.VM) {
	r.VM = *v.Clone()
	r.VM.Migration, r.VM.RestartOn = nil, nil
	for i := range r.VM.Disks {
		r.VM.Disks[i].URL = "" // a URL may contain a password, and is not needed once the disk exists
	}
}

// markStarted records a new run of the guest.
func (r *record) markStarted() {
	r.Instance, r.BootID = time.Now().UTC().Format(time.RFC3339Nano), bootID()
	r.BootedAt, r.UsedDisks = time.Time{}, nil
	for _, d := range r.VM.Disks {
		r.UsedDisks = append(r.UsedDisks, d.Name)
	}
}

// mustExist reports whether disk i of v should already hold data, so that it must not be created empty
// if it is missing. That is the case if the guest has booted before (v.ExistingDisks), unless the disk was
// added to the declaration since the guest last ran on this node. The first disk never counts as added.
func (r *record) mustExist(v *resource.VM, i int) bool {
	hasRunHere := r.VM.UUID() == v.UUID() && len(r.UsedDisks) > 0
	wasAdded := i > 0 && hasRunHere && !slices.Contains(r.UsedDisks, v.Disks[i].Name)
	return v.ExistingDisks && !wasAdded
}

// mustRun reports whether the guest is declared, and nothing keeps this node from booting it.
func (r *record) mustRun() bool {
	return r.Declared && r.BootBlocker(r.Instruction, r.DeclaredFor) == ""
}

// hasCrashed reports whether a guest that is not running has stopped by itself: the agent started it during
// this boot of the machine, and has not stopped it.
func (r *record) hasCrashed() bool { return r.mustRun() && r.Holds && r.BootID == bootID() }

var bootID = sync.OnceValue(func() string {
	id, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return "boot " + strings.TrimSpace(string(id))
})
