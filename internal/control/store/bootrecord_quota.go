package store

import (
	"fmt"
	"time"

	"muster.internal/internal/control/db"
)

// Quotas on the records that unapproved machines can create. They stop a flood of
// spoofed addresses from filling the disk. All such records expire.
const (
	MaxDiscoveredNICsPerBooter = 5000  // discovered NICs per booter that first saw them
	MaxUnannouncedNICs         = 10000 // discovered or enrolling NICs with no identified machine
	MaxUnapprovedMachines      = 10000 // machines in pending or awaiting_setup
	MaxUnapprovedPerMAC        = 64    // such machines per boot NIC, as with a shared dongle
)

// UnannouncedCondition is the SQL condition for a NIC that no operator has modified, that is
// bound to no machine, and that no machine has reported.
const UnannouncedCondition = `operator_modified = 0 AND server_uuid = '' AND state IN ('discovered', 'enrolling')
 AND NOT EXISTS (SELECT 1 FROM evidence e WHERE e.kind = 'mac' AND e.value = boot_records.mac)`

var (
	countUnannouncedQuery = db.Define("unannounced/count", `
SELECT origin, network, CASE WHEN address <> '' THEN 1 ELSE 0 END, count(*) FROM boot_records WHERE `+UnannouncedCondition+`
GROUP BY origin, network, CASE WHEN address <> '' THEN 1 ELSE 0 END`)
	// The state is not in the WHERE clause, where it could select an index that has every waiting machine.
	CountUnapprovedByMACQuery = db.Define("unapproved/by-mac", `
SELECT count(CASE WHEN state = 'awaiting_setup' THEN 1 END) FROM registrations WHERE boot_mac = $1 AND boot_mac <> ''`)
)

// UnannouncedCounts holds the counts of NICs that requested a network boot but belong
// to no identified machine.
type UnannouncedCounts struct {
	Total     int
	ByBooter  map[string]int // NICs without an address, by booter
	ByNetwork map[string]int // NICs with an address, by network
}

// CountUnannounced counts the NICs that have no identified machine.
func CountUnannounced(from db.Querier) (UnannouncedCounts, error) {
	n := UnannouncedCounts{ByBooter: map[string]int{}, ByNetwork: map[string]int{}}
	err := from.Each(countUnannouncedQuery, nil, func(scan func(...any) error) error {
		var origin, network string
		var has, count int
		if err := scan(&origin, &network, &has, &count); err != nil {
			return err
		}
		n.Total += count
		if has == 1 {
			n.ByNetwork[network] += count
		} else {
			n.ByBooter[origin] += count
		}
		return nil
	})
	return n, err
}

// unannouncedCounts returns the counts of NICs that belong to no identified machine,
// loading them once per transaction.
func (a *Admission) unannouncedCounts() (*UnannouncedCounts, error) {
	if a.unannounced == nil {
		n, err := CountUnannounced(a.Tx)
		if err != nil {
			return nil, err
		}
		a.unannounced = &n
	}
	return a.unannounced, nil
}

// takeNICQuota reports whether the quotas allow another NIC, and counts it if so.
func (a *Admission) takeNICQuota() (bool, error) {
	n, err := a.unannouncedCounts()
	if err != nil || n.Total >= MaxUnannouncedNICs || n.ByBooter[a.Booter] >= MaxDiscoveredNICsPerBooter {
		return false, err
	}
	n.Total++
	n.ByBooter[a.Booter]++
	return true, nil
}

// FormatDays formats d as a whole number of days.
func FormatDays(d time.Duration) string { return fmt.Sprintf("%d days", d/(24*time.Hour)) }
