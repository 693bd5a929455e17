package api

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"time"
)

// MaxPackages is the most installed packages, and the most updates, that a node may report.
const MaxPackages = 20_000

// Software is what a node reports about its operating system and packages. Like every report, it
// is the node's own claim.
type Software struct {
	SoftwareSummary
	PackageList
}

// A SoftwareSummary is the part of Software that is small, and particular to one node.
type SoftwareSummary struct {
	OS        string `json:"os"` // ID from os-release
	OSVersion string `json:"os_version,omitempty"`
	Arch      string `json:"arch"`             // GOARCH value
	Kernel    string `json:"kernel,omitempty"` // the running one, as from uname -r
	// Manager is apt, dnf, pacman or apk. Updates are checked only with the first two.
	Manager string `json:"manager,omitempty"`
	BootID  string `json:"boot_id,omitempty"` // the boot that Kernel and RebootReasons describe

	// ListDigest identifies the PackageList, and the counts describe it. Summarize sets them.
	ListDigest      string `json:"list_digest"`
	PackageCount    int    `json:"package_count"`
	UpdateCount     int    `json:"update_count"`          // installed packages that have an update
	SecurityUpdates int    `json:"security_update_count"` // those of them with a security fix

	// UpdatesChecked is false if the pending updates are unknown. Unchecked then says why.
	UpdatesChecked bool `json:"updates_checked"`
	// SecuritySource reports whether a package source marks security updates. Without one, no
	// update counts as such.
	SecuritySource bool `json:"security_source"`
	// RefreshedAt is when the agent last downloaded all package lists, or zero if it never has.
	// RefreshError is why the latest attempt failed.
	RefreshedAt  time.Time `json:"refreshed_at,omitzero"`
	RefreshError string    `json:"refresh_error,omitempty"`

	// RebootReasons says why the node needs a reboot. It is empty if it needs none.
	RebootReasons []string `json:"reboot_reasons,omitempty"`
	// Unchecked names what the agent could not find out, each with the cause.
	Unchecked []string `json:"unchecked,omitempty"`
}

// NeedsReboot reports whether installed software takes effect only after a reboot.
func (s SoftwareSummary) NeedsReboot() bool { return len(s.RebootReasons) > 0 }

// A PackageList holds a node's packages and their updates, each sorted by name and architecture.
// Many nodes have the same one.
type PackageList struct {
	Packages []InstalledPackage `json:"packages,omitempty"`
	Updates  []PackageUpdate    `json:"updates,omitempty"`
}

// An InstalledPackage is one package of a node. With dnf, a name can have several versions.
type InstalledPackage struct {
	Name    string `json:"name"`           // without an architecture
	Arch    string `json:"arch,omitempty"` // in the package manager's words, such as amd64 or noarch
	Version string `json:"version"`        // with the epoch, if it has one
	// Source is the source package, which advisories name, if that has another name and the same version.
	Source string `json:"source,omitempty"`
}

// A PackageUpdate is a version that a full upgrade would install.
type PackageUpdate struct {
	Name string `json:"name"`
	Arch string `json:"arch,omitempty"`
	// Installed is empty for a new package that an update depends on, such as Debian's next kernel.
	Installed string `json:"installed,omitempty"`
	Version   string `json:"version"`
	// Security is set if Version, or a version between Installed and it, is a security update.
	Security bool `json:"security,omitempty"`
	// Held is set if the node's own configuration forbids the update: apt-mark hold, or dnf's
	// versionlock or excludepkgs.
	Held bool `json:"held,omitempty"`
}

// Summarize sets the digest and the counts from the package list.
func (s *Software) Summarize() {
	sum := sha256.New()
	encoder := json.NewEncoder(sum) // one item at a time, which needs little memory and cannot fail
	for i := range s.Packages {
		_ = encoder.Encode(&s.Packages[i])
	}
	sum.Write([]byte{0})
	s.PackageCount, s.UpdateCount, s.SecurityUpdates = len(s.Packages), 0, 0
	for i, u := range s.Updates {
		_ = encoder.Encode(&s.Updates[i])
		if u.Installed != "" {
			s.UpdateCount++
			if u.Security {
				s.SecurityUpdates++
			}
		}
	}
	s.ListDigest = hex.EncodeToString(sum.Sum(nil))
}
