package api

import (
	"context"
	"regexp"
	"strings"
	"time"
)

// PackageService manages the packages that install the agent, muster-host. A node whose declaration
// names a version of muster-host downloads that version's package from the control plane.
type PackageService interface {
	// Packages returns one page of packages, ordered by file name.
	Packages(ctx context.Context, f PackageFilter) (Page[AgentPackage], error)
	// AddPackage publishes a file that was stored with PutBlob. Adding the same file again
	// changes nothing. Other content for the same version, architecture and format is a conflict.
	AddPackage(ctx context.Context, f PackageFile) (AgentPackage, error)
	// RemovePackages deletes every package of a version. It is a conflict if a module or a
	// declaration uses that version.
	RemovePackages(ctx context.Context, version string) error
}

// The operations of PackageService.
var (
	OpPackages = &Operation{
		Route: "GET /v1/packages", Actions: []Action{ActPackageRead},
		ID: "list-packages", Summary: "List the agent's packages",
	}
	OpAddPackage = &Operation{
		Route: "POST /v1/packages", Actions: []Action{ActPackageChange},
		ID: "add-package", Summary: "Add a package of the agent; its blob must be uploaded first",
		Status:  201,
		Timeout: LongTimeout,
	}
	OpRemovePackages = &Operation{
		Route: "DELETE /v1/packages/{version}", Actions: []Action{ActPackageChange}, DryRun: true,
		ID: "remove-packages", Summary: "Remove the agent's packages of one version",
		Params:  Params{"version": `path:"version" maxLength:"128"`},
		Timeout: LongTimeout,
	}
)

// MaxPackageSize is the size limit of a package in bytes.
const MaxPackageSize = 256 << 20

// A PackageFormat is the kind of file that a package is.
type PackageFormat string

const (
	DebPackage     PackageFormat = "deb"
	RPMPackage     PackageFormat = "rpm"
	PacmanPackage  PackageFormat = "pacman"
	TarballPackage PackageFormat = "tarball"
	// ServerPackage is the Debian package named muster. It provides musterd to the replicas of the
	// control plane that run as a module.
	ServerPackage PackageFormat = "server"
)

// PackageFormats lists every format.
var PackageFormats = []PackageFormat{DebPackage, RPMPackage, PacmanPackage, TarballPackage, ServerPackage}

// A PackageRef identifies a package.
type PackageRef struct {
	Version string        `json:"version"`
	Arch    string        `json:"arch"` // as in GOARCH
	Format  PackageFormat `json:"format"`
}

// String formats the reference for messages, such as "muster-host 1.2.0 (amd64 deb)".
func (r PackageRef) String() string {
	if r.Format == ServerPackage {
		return "muster " + r.Version + " (" + r.Arch + " deb)"
	}
	return "muster-host " + r.Version + " (" + r.Arch + " " + string(r.Format) + ")"
}

// PackageConflict is the error for a file whose package already exists with other content.
func PackageConflict(name string, ref PackageRef) error {
	return Problemf(CodeConflict, "cannot add %s: %s already exists with other content; "+
		"build another version, or run muster image agent rm %s first", name, ref, ref.Version)
}

// A PackageFile identifies the file of a package by its name, digest and size.
type PackageFile struct {
	Name   string `json:"name" maxLength:"128"`  // file name, as "make package" writes it; see ParsePackageName
	Digest string `json:"digest" maxLength:"71"` // "sha256:" and 64 hex digits
	Size   int64  `json:"size"`                  // in bytes
}

// An AgentPackage is one version of the agent, for one architecture and in one format.
type AgentPackage struct {
	PackageRef
	PackageFile
	AddedAt time.Time `json:"added_at"`
	AddedBy string    `json:"added_by"`
}

// A SignedPackage is a package as offered to a node.
type SignedPackage struct {
	PackageRef
	PackageFile
	// Signature is made by the CA. It covers the version, architecture, format, digest and size.
	Signature string `json:"signature"`
}

// A PackageFilter selects packages.
type PackageFilter struct {
	Paging
	Search string `query:"search" maxLength:"256" doc:"Text in the file name, ignoring case"`
}

// packageNames has a regular expression for each format's file name. ParsePackageName replaces V and
// A in it with groups that match the version and the architecture.
var packageNames = map[PackageFormat]string{
	DebPackage:     `^muster-host_V_A\.deb$`,
	ServerPackage:  `^muster_V_A\.deb$`,
	RPMPackage:     `^muster-host-V-1\.A\.rpm$`,
	PacmanPackage:  `^muster-host-V-1-A\.pkg\.tar\.zst$`,
	TarballPackage: `^muster-host-V-linux-A\.tar\.gz$`,
}

// ParsePackageName returns the version, architecture and format that a package's file name states.
// It returns false if name is not one of the file names that "make package" writes.
func ParsePackageName(name string) (PackageRef, bool) {
	parts := strings.NewReplacer("V", `([0-9][0-9A-Za-z.+~_-]{0,63})`, "A", `(x86_64|[a-z0-9]{3,12})`)
	for format, pattern := range packageNames {
		if m := regexp.MustCompile(parts.Replace(pattern)).FindStringSubmatch(name); m != nil {
			return PackageRef{Version: m[1], Arch: PackageArch(m[2]), Format: format}, true
		}
	}
	return PackageRef{}, false
}

// PackageArch converts a package manager's name of an architecture, such as x86_64, to the GOARCH
// name. Other names are returned unchanged.
func PackageArch(name string) string {
	switch name {
	case "x86_64":
		return "amd64"
	case "aarch64":
		return "arm64"
	}
	return name
}
