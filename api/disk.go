package api

import (
	"context"
	"strings"
	"time"
)

// DiskService manages the disks of nodes.
type DiskService interface {
	// Disks returns all adopted disks, including decommissioned ones, ordered by node.
	Disks(ctx context.Context) ([]NodeDisk, error)
	// UnadoptedDisks returns the disks that are attached to nodes but not adopted.
	UnadoptedDisks(ctx context.Context) ([]UnadoptedDisk, error)
	// AdoptDisk adds a disk from a node's inventory to the fleet.
	AdoptDisk(ctx context.Context, nodeID string, a AdoptDiskRequest) (AdoptedDisk, error)
	// TransitionDisk applies the event remove_disk, keep_disk or expunge_disk.
	TransitionDisk(ctx context.Context, diskID string, e Event) (NodeDisk, error)
	// ExpungeDisk permanently marks a disk as lost or unusable.
	ExpungeDisk(ctx context.Context, diskID string, x ExpungeRequest) (NodeDisk, error)
	// ReplaceDisk replaces a pool member with another disk of the same node. The old disk leaves
	// the fleet once the agent reports that the new one has all its data.
	ReplaceDisk(ctx context.Context, diskID string, r ReplaceDiskRequest) (NodeDisk, error)
	// LabelDisk sets and removes labels atomically.
	LabelDisk(ctx context.Context, diskID string, c LabelChange) (NodeDisk, error)
}

// DiskPolicy and DiskState are a disk's intent and truth.
type (
	DiskPolicy string
	DiskState  string
)

const (
	DiskInService      DiskState = "in_service"
	DiskDecommissioned DiskState = "decommissioned"

	DiskPolicyInService      DiskPolicy = "in_service"
	DiskPolicyGracefulRemove DiskPolicy = "graceful_remove"
	DiskPolicyExpunged       DiskPolicy = "expunged"
)

// Describe says what is wanted of a disk: it "is to serve".
func (p DiskPolicy) Describe() string { return NodePolicy(p).Describe() }

// Describe says what is true of a disk: it "is in service".
func (s DiskState) Describe() string { return strings.ReplaceAll(string(s), "_", " ") }

// A Disk is a block device as a machine sees it, with what is on it.
type Disk struct {
	Path      string    `json:"path"`            // /dev/vdb
	Paths     []string  `json:"paths,omitempty"` // every path to the same disk, when more than one
	Vendor    string    `json:"vendor,omitempty"`
	Model     string    `json:"model,omitempty"`
	Serial    string    `json:"serial,omitempty"`
	WWN       string    `json:"wwn,omitempty"`       // WWN, EUI-64 or NGUID
	Size      int64     `json:"size"`                // bytes
	Transport string    `json:"transport,omitempty"` // SCSI, ATA, NVMe, virtio
	SSD       bool      `json:"solid_state"`
	Removable bool      `json:"removable,omitempty"`
	Contents  []Content `json:"contents,omitempty"`
}

// Content is something found on a disk: a pool, a file system, a partition
// table. Stamp is the server UUID written on a pool of ours.
type Content struct {
	Kind  string `json:"kind"`           // zpool, btrfs, partitions, ext4, lvm, unknown, …
	Name  string `json:"name,omitempty"` // pool or label
	GUID  string `json:"guid,omitempty"`
	Stamp string `json:"stamp,omitempty"`
}

// Identity is how a disk is recognised again: by WWN, EUI-64 or NGUID, else by
// vendor, model and serial number. It is empty when the disk has neither; then
// it may be shown, and not used.
func (d Disk) Identity() string {
	if w := normalizeField(d.WWN); strings.Trim(w, "0.:- ") != "" {
		return "wwn " + w
	}
	serial := normalizeField(d.Serial)
	if strings.Trim(serial, "0.- ") == "" {
		return ""
	}
	return "serial " + strings.Join([]string{normalizeField(d.Vendor), normalizeField(d.Model), serial}, "|")
}

func normalizeField(s string) string { return strings.ToLower(strings.Join(strings.Fields(s), " ")) }

// Describe names a disk as people find it on the shelf.
func (d Disk) Describe() string {
	words := append(strings.Fields(d.Vendor), strings.Fields(d.Model)...)
	if s := strings.TrimSpace(d.Serial); s != "" {
		words = append(words, "serial "+s)
	} else if d.WWN != "" {
		words = append(words, "WWN "+d.WWN)
	}
	if len(words) == 0 {
		return d.Path
	}
	return strings.Join(words, " ")
}

// A NodeDisk is a disk that the fleet holds or held.
type NodeDisk struct {
	ID        string     `json:"disk_id"`
	NodeID    string     `json:"node_id"`
	Disk      Disk       `json:"disk"`
	Policy    DiskPolicy `json:"policy"`
	State     DiskState  `json:"state"`
	CreatedAt time.Time  `json:"created_at"`
	// Member: it is of its node's pool, and not for placements.
	Member bool              `json:"pool_member,omitempty"`
	Labels map[string]string `json:"labels,omitempty"`
	Claims []Claim           `json:"claims,omitempty"` // on this disk
	// MissingSince is set while its node's host does not see it. It may be put
	// back: that changes neither policy nor state.
	MissingSince *time.Time `json:"missing_since,omitempty"`
	// ReplacedBy is the disk, by its id, that takes its place in the pool, or took it.
	ReplacedBy string `json:"replaced_by,omitempty"`
	// Replaces is the disk, by its id, whose place in the pool it was asked to take,
	// until its host has said that it has. Of one that leaves, that was taken back.
	Replaces string `json:"replaces,omitempty"`
}

// Title names the disk to people.
func (d NodeDisk) Title() string { return DiskTitle(d.ID, d.Disk) }

// DiskTitle names a disk to people: by its serial number, or what else tells it from
// another, and by as much of its id as names it on a command line. Disks that are
// adopted together have ids that begin alike.
func DiskTitle(id string, d Disk) string {
	name := strings.TrimSpace(d.Serial)
	if name == "" && d.WWN != "" {
		name = "WWN " + d.WWN
	}
	if name == "" || name == id {
		return id
	}
	if _, err := ParseUUID(id); err != nil {
		return name + " (" + id + ")"
	}
	return name + " (" + id[:18] + ")"
}

// A ReplaceDiskRequest names the disk of the same node that takes another's place in its
// pool: its serial number, WWN, path or, of an adopted one, its id.
type ReplaceDiskRequest struct {
	By string `json:"by"`
}

// An UnadoptedDisk is plugged into a node, and the fleet does not hold it.
type UnadoptedDisk struct {
	NodeID   string       `json:"node_id"`
	Hostname string       `json:"hostname,omitempty"`
	Disk     HardwareDisk `json:"disk"`
	// PreviousDiskID is the disk that it was here before, if it was adopted once.
	PreviousDiskID string `json:"previous_disk_id,omitempty"`
	// Refused says why it cannot be adopted as it is.
	Refused string `json:"refused,omitempty"`
}

// An AdoptDiskRequest names a disk of a node: its serial number, WWN or path.
type AdoptDiskRequest struct {
	Disk string `json:"disk"`
}

// An AdoptedDisk is a disk as it was taken in.
type AdoptedDisk struct {
	NodeDisk
	Warnings []string `json:"warnings,omitempty"`
}
