package api

import (
	"fmt"
	"slices"
	"strings"
)

// A ZFSImplementation is the ZFS software of a machine or an image.
type ZFSImplementation struct {
	Name    ZFSName `json:"name"`
	Version string  `json:"version,omitempty"` // such as 2.3.2; zfs-fuse reports none
}

// A ZFSName identifies an implementation of ZFS.
type ZFSName string

const (
	OpenZFS ZFSName = "openzfs"
	ZFSFuse ZFSName = "zfs-fuse" // pool version 23; for tests only
	NoZFS   ZFSName = "none"
)

// ZFSNames lists every implementation.
var ZFSNames = []ZFSName{OpenZFS, ZFSFuse, NoZFS}

// String returns the name and version, as in "OpenZFS 2.3.2".
func (z ZFSImplementation) String() string {
	name := string(z.Name)
	if z.Name == OpenZFS {
		name = "OpenZFS"
	}
	return strings.TrimSpace(name + " " + z.Version)
}

// Compressions returns the subset of [Compressions] that the implementation supports.
func (z ZFSImplementation) Compressions() []string {
	if z.Name == ZFSFuse {
		return []string{"on", "off", "lzjb", "gzip", "zle"}
	}
	return slices.Clone(Compressions)
}

// FileSystem names the pool's file system for display, with the implementation of ZFS if
// the machine reported it.
func (p SetupPlan) FileSystem() string {
	if p.ZFS != nil {
		return p.ZFS.String()
	}
	return string(p.Pool)
}

// PoolBlocker returns why a machine that boots the image could not import the ZFS pool that the plan
// p creates, or "" if it can. The version of OpenZFS does not matter, because setup enables only the
// features of OpenZFS 2.1, which is the oldest version in any image.
func (i Image) PoolBlocker(p SetupPlan) string {
	if p.Pool != ZFS || i.Kind != LinuxImage {
		return ""
	}
	needsOpenZFS := p.ZFS != nil && p.ZFS.Name == OpenZFS
	reason := ""
	for _, v := range i.Variants {
		switch {
		case v.ZFS != nil && v.ZFS.Name == NoZFS:
			reason = "it has no ZFS"
		case needsOpenZFS && v.ZFS == nil:
			reason = "the pool needs OpenZFS, and the image's manifest does not name its ZFS"
		case needsOpenZFS && v.ZFS.Name != OpenZFS:
			reason = fmt.Sprintf("the pool needs OpenZFS, and the image has %s", v.ZFS)
		default:
			// One suitable variant is enough. An image's variants differ in their ZFS only if
			// zfs-fuse is not available for one of the architectures.
			return ""
		}
	}
	return reason
}
