package host

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"runtime/debug"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/cloudinit"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/linux"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/host/vm"
	"muster.internal/internal/sys/stall"
)

// inventoryState records the last inventory, to decide when the next one is due.
type inventoryState struct {
	takenAt time.Duration // time since boot, or 0 if an inventory is due now
	// A change in any of these makes the inventory due.
	inputs inventoryInputs

	refreshed  digest               // of the profile for which the system information was last collected
	pool       digest               // of the pool whose EFI partitions the agent maintains; zero if there is none
	hypervisor *resource.Hypervisor // the last description that libvirt gave
	contents   hardware.ContentCache

	scanner     errand[storageScan]
	storage     *storageScan    // the last one that has ended
	scanned     *api.Hardware   // of the last scan that could read it
	stalls      string          // the names of what does not answer, as last reported
	isDescribed bool            // the profile has been collected since storage or the stalls last changed
	waiting     []chan struct{} // the erasures that wait for that profile
}

// A storageScan holds the parts of an inventory for which disks are read.
type storageScan struct {
	hardware     *api.Hardware // nil if it is unreadable
	pool         *inventory.Pool
	hasBootDisks bool
	dataDisks    map[string]*inventory.Pool // see storage.Scrubber.DataDiskStatus
	waiting      []chan struct{}            // the erasures that ended before the scan began
	owned        map[resource.Ref]bool      // the agent's workloads when the scan began
}

// inventoryInputs holds the results of cheap checks that show whether the inventory has changed.
type inventoryInputs struct {
	disks      string // which declared disks are present
	addresses  string // the address of the default route, and all others
	hypervisor string // the result of vm.Fingerprint
	cloudInit  api.CloudInitState
	localBoot  *api.LocalBoot
}

// makeDue makes the next call of Inventory collect everything.
func (s *inventoryState) makeDue() { s.takenAt = 0 }

// A digest identifies a value, so that a change of it is noticed.
type digest [sha256.Size]byte

func digestOf(v any) digest {
	text, err := json.Marshal(v)
	if err != nil {
		panic(err) // plain values always marshal
	}
	return sha256.Sum256(text)
}

// Request implements nodeclient.InventorySource.
func (n *linuxNode) Request(need nodeclient.Need) {
	switch need {
	case nodeclient.NeedInventory:
		n.inventory.makeDue()
		n.inventory.refreshed = digest{}
	case nodeclient.NeedChecks:
		n.inventory.makeDue()
		notify(n.disks.requests)
		n.packages.Request(true)
	case nodeclient.NeedPackageList:
		n.packages.Request(false)
	}
}

// Inventory implements nodeclient.InventorySource. It collects the machine's profile and scans its hardware
// periodically, after an erasure, and whenever a cheap check shows a change. In between it reads no disk,
// and adds only the current health of the disks and the memory to the last scan. It does not wait for a slow
// scan, whose result a later call returns.
func (n *linuxNode) Inventory() (news nodeclient.Inventory, _ error) {
	var waiting []chan struct{} // the erasures that wait for this inventory
	hasSoftware := false
	news.Done = func() {
		for _, sent := range waiting {
			close(sent)
		}
		if hasSoftware {
			debug.FreeOSMemory() // a package list is large, and the next one is hours away
		}
	}
	if err := n.collectIfDue(&news); err != nil {
		return news, err
	}
	waiting, n.inventory.waiting = n.inventory.waiting, nil
	if n.inventory.pool != (digest{}) {
		n.updateEFIPartitions(n.inventory.pool)
	}

	news.HasNewVerdicts = n.disks.newVerdict.Swap(false)
	if n.inventory.scanned != nil {
		h := *n.inventory.scanned
		h.NICs = n.neighbors.Annotate(h.NICs)
		h.DiskVerdicts = n.disks.verdicts(h.Disks)
		h.MemoryErrors = new(n.e.linuxMachine().MemoryErrors())
		news.Hardware = &h
	}
	n.packages.Poll()
	news.Software = n.packages.Take()
	hasSoftware = news.Software != nil
	return news, nil
}

// collectIfDue begins a scan if one is due. If a scan has ended, or the list of what does not answer has
// changed, it adds the profile to news.
func (n *linuxNode) collectIfDue(news *nodeclient.Inventory) error {
	last := &n.inventory
	n.finishScan()
	stalls := stall.List()
	if joined := strings.Join(stalls, ", "); joined != last.stalls {
		last.stalls, last.isDescribed = joined, false
		last.makeDue()
		n.Log(describeStalls(joined))
	}
	if last.scanner.isIdle() {
		if err := n.scanIfDue(); err != nil {
			return err
		}
		n.finishScan()
	}
	awaitsFirstScan := last.storage == nil && len(stalls) == 0
	if last.isDescribed || awaitsFirstScan {
		return nil
	}
	return n.describe(news, stalls)
}

func describeStalls(names string) string {
	if names == "" {
		return "everything that hung answers again"
	}
	return "no answer from " + names + "; check the kernel's log for a disk or mount that hangs"
}

// firstScanPatience is how long an agent that has just started waits for its scan. It is longer than for later
// scans, so that a slow machine is described to the control plane before it counts as connected.
const firstScanPatience = 20 * time.Second

// scanIfDue begins a scan of the hardware and the storage, if that is due. The scanner must be idle.
func (n *linuxNode) scanIfDue() error {
	last, up := &n.inventory, uptime()
	inputs := inventoryInputs{
		disks: n.monitor.lastDiskPresence(), addresses: fmt.Sprint(linux.Address(), linux.Addresses()), hypervisor: vm.Fingerprint(),
		cloudInit: last.inputs.cloudInit, localBoot: n.efiUpdater.status.Load(),
	}
	if result := cloudinit.Result(n.e.linuxMachine().Root); result != nil {
		inputs.cloudInit = result.CloudInit
	}
	if inputs.cloudInit != last.inputs.cloudInit {
		n.Request(nodeclient.NeedInventory) // the system information has cloud-init's result
	}
	if n.disks.changed.Swap(false) || len(n.inventoryRequests) > 0 || inputs.hypervisor != last.inputs.hypervisor {
		last.makeDue()
	}
	n.disks.pollIfDue(up)
	isRecent := last.takenAt != 0 && up-last.takenAt < nodeclient.InventoryInterval
	if inputs == last.inputs && isRecent {
		return nil
	}
	if last.takenAt == 0 {
		// A periodic inventory uses the cached contents of disks, so as not to wake sleeping ones. An
		// inventory that was requested with makeDue reads the disks again.
		last.contents = hardware.ContentCache{}
	}
	owned, err := n.ownedWorkloads()
	if err != nil {
		return err
	}
	var waiting []chan struct{}
	for len(n.inventoryRequests) > 0 {
		waiting = append(waiting, <-n.inventoryRequests)
	}
	last.takenAt, last.inputs = up, inputs
	contents := last.contents
	patience := errandPatience
	if last.storage == nil {
		patience = firstScanPatience
	}
	last.scanner.start(patience, func() storageScan {
		scan := n.scanStorage(owned, contents)
		scan.waiting, scan.owned = waiting, owned
		return scan
	}, n.monitor.updates.Wake)
	return nil
}

// finishScan takes over the result of a scan that has ended.
func (n *linuxNode) finishScan() {
	last := &n.inventory
	scan, hasEnded := last.scanner.take()
	if !hasEnded {
		return
	}
	last.storage, last.isDescribed = &scan, false
	last.scanned = cmp.Or(scan.hardware, last.scanned)
	last.waiting = append(last.waiting, scan.waiting...)
	n.applyIfDiskHasReturned(scan.pool)
	// The scan has taken a workload for another program's if the agent created it meanwhile.
	owned, _ := n.ownedWorkloads() // after an error the sets differ, and the next scan reports that error
	if !maps.Equal(owned, scan.owned) {
		last.makeDue()
	}
}

// describe adds the profile to news, and also the system information if the profile has changed.
func (n *linuxNode) describe(news *nodeclient.Inventory, stalls []string) error {
	last := &n.inventory
	profile := n.collectProfile(cmp.Or(last.storage, new(storageScan)))
	profile.Unresponsive = stalls[:min(len(stalls), inventory.MaxUnresponsive)]
	encoded, err := json.Marshal(profile)
	if err != nil {
		return err
	}
	news.Profile = &api.Profile{Profile: encoded, Facts: n.e.nodeFacts(n.dir), Addresses: linux.Addresses()}
	profileDigest := digestOf(news.Profile)
	if profileDigest != last.refreshed {
		r, _, err := newRefreshRequest(n.e, n.attempt)
		if err != nil {
			return err
		}
		news.Refresh = &r
	}
	last.refreshed, last.isDescribed = profileDigest, true
	last.pool = digest{}
	if profile.LocalBoot != nil {
		last.pool = digestOf(profile.Pool)
	}
	return nil
}

// collectProfile describes the operating system, the hypervisor and the scanned storage. It logs and leaves
// out a part that it cannot read.
func (n *linuxNode) collectProfile(scan *storageScan) inventory.Profile {
	profile := n.e.machine.Profile()
	profile.Hypervisor = n.describeHypervisor()
	profile.Pool = scan.pool
	n.describeScrubs(&profile, scan.dataDisks)
	key, err := loadOverlayKey(n.dir, n.nodeID, n.apiKey)
	if err != nil {
		n.e.logf("cannot load or save this node's WireGuard key: %v", err)
	}
	profile.OverlayKey, profile.OverlayProof = key.Public, key.Proof
	profile.LocalBoot = n.localBootStatus(scan.hasBootDisks)
	return profile
}

// ownedWorkloads returns the set of the workloads in the ledger.
func (n *linuxNode) ownedWorkloads() (map[resource.Ref]bool, error) {
	owned := map[resource.Ref]bool{}
	err := n.withStore(func(s *store) error {
		for _, o := range s.ledger.All() {
			if o.Ref.Kind().IsWorkload() {
				owned[o.Ref] = true
			}
		}
		return nil
	})
	return owned, err
}

// scanStorage reads the hardware, the disks and the pool. It logs and leaves out a part that it cannot read. It
// runs concurrently with the main loop. owned is the result of ownedWorkloads.
func (n *linuxNode) scanStorage(owned map[resource.Ref]bool, contents hardware.ContentCache) (scan storageScan) {
	m := n.e.linuxMachine()
	isOwnedContainer := func(name string) bool { return owned[resource.NewRef(resource.KindContainer, name)] }
	// Each disk has its own time limit. But even a file in /proc can block, if its process waits for a disk.
	h, err := stall.Within(nodeclient.InventoryInterval, "the scan of the hardware", func() (api.Hardware, error) {
		return m.Hardware(isOwnedContainer, contents)
	})
	if err != nil {
		n.Log("cannot read the hardware inventory: " + err.Error())
	} else {
		// The list of workloads that muster does not manage must not include the agent's virtual machines.
		h.Foreign = n.withoutOwnGuests(h.Foreign, owned)
		scan.hardware = &h
	}
	if scan.pool, err = m.Pool(); err != nil {
		n.Log("cannot inspect this machine's pool: " + err.Error())
	}
	scan.hasBootDisks = n.image != "" && m.HasBootDisks(scan.pool)
	scan.dataDisks = n.scrubber.DataDiskStatus()
	return scan
}
