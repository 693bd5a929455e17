package api

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"slices"
	"time"

	"muster.internal/api/resource"
)

// SoftwareService reports the operating systems and packages of nodes.
type SoftwareService interface {
	// FleetSoftware returns one page of the nodes in the fleet, ordered by ID. The items list only
	// the packages and updates that SoftwareFilter.Package selects.
	FleetSoftware(ctx context.Context, f SoftwareFilter) (Page[NodeSoftware], error)
	// NodeSoftware returns a node's software with all its packages and updates.
	NodeSoftware(ctx context.Context, nodeID string) (NodeSoftware, error)
	// ImageUpdates compares an image's packages with the versions that nodes have installed or that
	// their package sources offer. Like the results of StatusService, the result may be slightly out
	// of date.
	ImageUpdates(ctx context.Context, ref string) (ImageUpdates, error)
}

// The operations of SoftwareService.
var (
	OpFleetSoftware = &Operation{
		Route: "GET /v1/software", Actions: []Action{ActNodeRead},
		ID: "list-software", Summary: "List the software of nodes, or find the nodes that have a package",
		Limits:  Limits{Queue: ExpensiveQueue},
		Limited: LimitedFiltered,
	}
	OpNodeSoftware = &Operation{
		Route: "GET /v1/nodes/{id}/software", Actions: []Action{ActNodeRead},
		ID: "get-software", Summary: "Get a node's packages and pending updates",
		Limited: LimitedToNode,
	}
	OpImageUpdates = &Operation{
		Route: "GET /v1/images/{ref}/updates", Actions: []Action{ActImageRead},
		ID: "get-image-updates", Summary: "Get the outdated packages of an image",
		Params: Params{"ref": `path:"ref" maxLength:"128"`},
	}
)

// A SoftwareFilter selects nodes by their software.
type SoftwareFilter struct {
	Paging
	Selector string `query:"selector" maxLength:"1024" doc:"Filter by labels or properties, such as os=debian,security_updates=yes"`
	// Package selects the nodes that have this package, or a package built from the source package
	// of this name. Nodes whose packages are unknown are returned too, with empty Packages.
	Package string `query:"package" maxLength:"128" doc:"Only nodes that have this package or one built from this source, or whose packages are unknown"`
	Below   string `query:"below" maxLength:"128" doc:"With package, count only older versions; epochs are ignored unless it has one"`
}

// NodeSoftware is the last report of a node on its software.
type NodeSoftware struct {
	NodeID     string    `json:"node_id"`
	Hostname   string    `json:"hostname"`
	ReportedAt time.Time `json:"reported_at,omitzero"` // when the report last changed; zero if the node has sent none
	Software
}

// ImageUpdates lists the packages of an image for which a newer version is known.
type ImageUpdates struct {
	Updates []PackageUpdate `json:"updates,omitempty"`
	// Unchecked says why the image could not be compared with anything.
	Unchecked string `json:"unchecked,omitempty"`
}

// A SoftwareReceipt answers a node's report on its software.
type SoftwareReceipt struct {
	// WantsList means that the control plane has stored nothing, and the agent must send the report
	// again with the PackageList included.
	WantsList bool `json:"wants_list,omitempty"`
}

// A node's package lists count as stale when they are older than maxListAge, or when refreshing
// them has failed for maxRefreshFailure. Agents refresh the lists daily, and retry about hourly.
const (
	maxListAge        = 3 * 24 * time.Hour
	maxRefreshFailure = 6 * time.Hour
)

// MaxPackages is the most installed packages, and the most updates, that a node may report.
const MaxPackages = 20_000

// Software is what a node reports about its operating system and packages. The control plane cannot
// verify it.
type Software struct {
	SoftwareSummary
	PackageList
}

// A SoftwareSummary is the part of Software that is small, and particular to one node.
type SoftwareSummary struct {
	OS        string `json:"os"` // ID from os-release
	OSVersion string `json:"os_version,omitempty"`
	Arch      string `json:"arch"`             // GOARCH value
	Kernel    string `json:"kernel,omitempty"` // release of the running kernel, as from uname -r
	// Manager is apt, dnf, pacman or apk. Updates are checked only with apt and dnf.
	Manager string `json:"manager,omitempty"`
	BootID  string `json:"boot_id,omitempty"` // the boot in which the node was read

	// ListDigest is the hash of the node's PackageList. Software.Summarize computes it, and the four
	// counts below, from that list.
	ListDigest      string `json:"list_digest"`
	PackageCount    int    `json:"package_count"`
	UpdateCount     int    `json:"update_count"`                   // updates of installed packages
	SecurityUpdates int    `json:"security_update_count"`          // how many of those updates have a security fix
	BlockedUpdates  int    `json:"blocked_update_count,omitempty"` // how many of those updates cannot be installed
	// SecurityBlocks holds the causes for which security updates cannot be installed.
	SecurityBlocks []UpdateBlock `json:"security_blocks,omitempty"`

	// UpdatesChecked is false if the pending updates are unknown. Unchecked then says why.
	UpdatesChecked bool `json:"updates_checked"`
	// SecuritySource reports whether any package source marks security updates. Without such a
	// source, no update counts as a security update.
	SecuritySource bool `json:"security_source"`
	// RefreshedAt is when the agent last downloaded all package lists, or zero if it never has.
	// RefreshError is why the latest attempt failed. FailingSince is when the current series of
	// failed attempts began.
	RefreshedAt  time.Time `json:"refreshed_at,omitzero"`
	RefreshError string    `json:"refresh_error,omitempty"`
	FailingSince time.Time `json:"failing_since,omitzero"`

	// NewestKernel is the version of Debian's current kernel package. It is set only if no package
	// provides the node's kernel, as in muster's images.
	NewestKernel string `json:"newest_kernel,omitempty"`

	// AutomaticUpdates is UnattendedUpgrades or DnfAutomatic if that tool installs updates on the
	// node by itself, and otherwise empty.
	AutomaticUpdates string `json:"automatic_updates,omitempty"`

	// RebootReasons says why the node needs a reboot. It is empty if it needs none.
	RebootReasons []string `json:"reboot_reasons,omitempty"`
	// Unchecked names what the agent could not find out, each with the cause.
	Unchecked []string `json:"unchecked,omitempty"`
}

// The values of SoftwareSummary.AutomaticUpdates.
const (
	UnattendedUpgrades = "unattended-upgrades"
	DnfAutomatic       = "dnf-automatic"
)

// InBoot returns s if it describes the boot with the given ID, or if either boot is unknown. Otherwise it returns
// the summary of a node that has reported nothing, because a boot can change the kernel and the whole root file system.
func (s *SoftwareSummary) InBoot(bootID string) *SoftwareSummary {
	if s == nil || !IsOtherBoot(s.BootID, bootID) {
		return s
	}
	return &SoftwareSummary{}
}

// IsOtherBoot reports whether two boot IDs are both known, and differ.
func IsOtherBoot(a, b string) bool { return a != "" && b != "" && a != b }

// NeedsReboot reports whether installed software takes effect only after a reboot.
func (s SoftwareSummary) NeedsReboot() bool { return len(s.RebootReasons) > 0 }

// IsStale reports whether the node's package lists are too old to show the available updates. It is
// false if the agent has never tried to refresh them.
func (s SoftwareSummary) IsStale(now time.Time) bool {
	isTooOld := !s.RefreshedAt.IsZero() && now.Sub(s.RefreshedAt).Abs() > maxListAge
	keepsFailing := !s.FailingSince.IsZero() && now.Sub(s.FailingSince).Abs() > maxRefreshFailure
	return isTooOld || keepsFailing
}

// Property returns the value of one of the MachineSelectorKeys that describe software, or "" for another key.
func (s SoftwareSummary) Property(key string) string {
	// A "yes" is always reliable, but a "no" only if the check behind it was complete.
	answer := func(yes, wasChecked bool) string {
		if !yes && !wasChecked {
			return "unknown"
		}
		return resource.YesNo(yes)
	}
	switch key {
	case "os":
		return s.OS
	case "os_version":
		return s.OSVersion
	case "kernel":
		return s.Kernel
	case "security_updates":
		return answer(s.SecurityUpdates > 0, s.UpdatesChecked && s.SecuritySource && s.RefreshError == "")
	case "reboot_needed":
		return answer(s.NeedsReboot(), s.ListDigest != "")
	}
	return ""
}

// A PackageList holds a node's packages and their updates, each sorted by name and architecture.
// Many nodes have identical lists.
type PackageList struct {
	Packages []InstalledPackage `json:"packages,omitempty"`
	Updates  []PackageUpdate    `json:"updates,omitempty"`
}

// An InstalledPackage is one package of a node. With dnf, a name can have several versions.
type InstalledPackage struct {
	Name    string `json:"name"`           // without an architecture
	Arch    string `json:"arch,omitempty"` // in the package manager's words, such as amd64 or noarch
	Version string `json:"version"`        // with the epoch, if it has one
	// Source and SourceVersion describe the source package, which is what security advisories name.
	// Source is empty if it equals Name, and SourceVersion if it equals Version. rpm does not
	// record the epoch of a source package.
	Source        string `json:"source,omitempty"`
	SourceVersion string `json:"source_version,omitempty"`
}

// A PackageUpdate is a newer version that a node's package sources offer. A package has two updates
// if one version can be installed and a still newer version is blocked.
type PackageUpdate struct {
	Name string `json:"name"`
	Arch string `json:"arch,omitempty"`
	// Installed is empty for a new package that an update depends on, such as Debian's next kernel.
	Installed string `json:"installed,omitempty"`
	Version   string `json:"version"`
	// Security is set if Version, or any version between Installed and Version, is a security
	// update.
	Security bool `json:"security,omitempty"`
	// Blocked is why the update cannot be installed. It is empty if it can.
	Blocked UpdateBlock `json:"blocked,omitempty"`
}

// An UpdateBlock is the cause for which an update cannot be installed.
type UpdateBlock string

const (
	// UpdateHeld means that the package is locked by apt-mark hold, or by dnf's versionlock or excludepkgs.
	UpdateHeld UpdateBlock = "held"
	// UpdateKeptBack means that a dependency is missing or in conflict, or that a package would have to be removed.
	UpdateKeptBack UpdateBlock = "kept_back"
	// UpdateOutranked means that apt prefers an older version, because of a pin in its preferences or
	// of APT::Default-Release.
	UpdateOutranked UpdateBlock = "outranked"
	// UpdateHalfInstalled means that dpkg has not finished installing the package. Version may equal Installed.
	UpdateHalfInstalled UpdateBlock = "half_installed"
)

// UpdateBlocks lists every cause.
var UpdateBlocks = []UpdateBlock{UpdateHeld, UpdateKeptBack, UpdateOutranked, UpdateHalfInstalled}

// Summarize computes s.ListDigest, s.SecurityBlocks and the counts of packages and updates from
// s.PackageList.
func (s *Software) Summarize() {
	sum := sha256.New()
	// Encoding one item at a time needs little memory. Encoding these types into a hash cannot fail.
	encoder := json.NewEncoder(sum)
	for i := range s.Packages {
		_ = encoder.Encode(&s.Packages[i])
	}
	sum.Write([]byte{0}) // separates the packages from the updates
	s.PackageCount = len(s.Packages)
	s.UpdateCount, s.SecurityUpdates, s.BlockedUpdates = 0, 0, 0
	for i, u := range s.Updates {
		_ = encoder.Encode(&s.Updates[i])
		if u.Installed == "" {
			continue // a new dependency does not count as an update
		}
		s.UpdateCount++
		if u.Security {
			s.SecurityUpdates++
		}
		if u.Blocked != "" {
			s.BlockedUpdates++
		}
	}
	s.SecurityBlocks = nil
	for _, cause := range UpdateBlocks {
		if slices.ContainsFunc(s.Updates, func(u PackageUpdate) bool { return u.Security && u.Blocked == cause }) {
			s.SecurityBlocks = append(s.SecurityBlocks, cause)
		}
	}
	s.ListDigest = hex.EncodeToString(sum.Sum(nil))
}
