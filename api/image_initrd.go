package api

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// InitrdOnly reports whether i is a Linux image without a root file system. A node that
// boots such an image stays in its initrd, where the agent neither polls the control
// plane nor applies declarations.
func (i Image) InitrdOnly() bool {
	hasRoot := func(v ImageVariant) bool {
		return slices.ContainsFunc(v.Files, func(f ImageFile) bool { return f.Role == rootRole })
	}
	return i.Kind == LinuxImage && len(i.Variants) > 0 && !slices.ContainsFunc(i.Variants, hasRoot)
}

// RunsAgent reports whether a node that boots i from the network can apply declarations.
func (i Image) RunsAgent() bool { return i.Kind == LinuxImage && !i.InitrdOnly() }

// ImageProblem explains why the node's image keeps it from applying declarations and running
// commands, and how to fix that. It returns "" unless the image lacks a root file system. It also
// returns "" while the agent is connected, because an image that is assigned to a running node
// takes effect only at the next boot.
func (d NodeDetail) ImageProblem() string {
	isConnected := d.Link != nil && d.Link.Linked
	if d.InitrdOnlyImage == "" || isConnected {
		return ""
	}
	return fmt.Sprintf(`its image %s has no root file system, so the node cannot apply declarations or run commands; `+
		`build an image without --initrd-only, assign it with "muster boot set %s --image NAME", and power-cycle the machine`,
		d.InitrdOnlyImage, cmp.Or(d.Serial, d.ServerUUID))
}

// rootRole is the ImageFile.Role of the archive of a root file system.
const rootRole = "rootfs"

// A RootArchive is the archive from which a node unpacks the root file system of an image.
type RootArchive struct {
	Arch string `json:"arch"`
	Name string `json:"name"` // the SHA-256 of the archive, which names the root file system on the pool
	Size int64  `json:"size"` // bytes
}

// RootArchives returns the archive of each variant that has a root file system.
func (i Image) RootArchives() (all []RootArchive) {
	for _, v := range i.Variants {
		for _, f := range v.Files {
			if f.Role == rootRole {
				all = append(all, RootArchive{Arch: v.Arch, Name: strings.TrimPrefix(f.Digest, "sha256:"), Size: f.Size})
			}
		}
	}
	return all
}
