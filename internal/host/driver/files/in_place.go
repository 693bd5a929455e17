package files

import (
	"errors"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/safepath"
)

// setAccessInPlace sets the mode, owner and group of the named file in the open directory dir. It keeps the
// file itself, because a program may have it open and be writing to it. current is the path's state.
func (p *Driver) setAccessInPlace(dir int, name, fullPath string, a safepath.Permissions, current resource.State) error {
	if current[resource.FieldType] == string(resource.KindSymlink) {
		return agent.LinkWithoutContentError(current)
	}
	fd, st, err := openRegular(dir, name)
	if err != nil {
		return safepath.WrapErrno("change", fullPath, err)
	}
	defer unix.Close(fd)
	var parent unix.Stat_t
	if err := unix.Fstat(dir, &parent); err != nil {
		return safepath.WrapErrno("change", fullPath, err)
	}
	// Without fs.protected_hardlinks, whoever can write to the directory can link any file into it.
	othersCanLink := parent.Uid != 0 || parent.Mode&0o022 != 0
	if st.Nlink > 1 && othersCanLink {
		return errors.New("it has several hard links, and another account could have made this one; replace it with a copy")
	}
	p.syncMetadataLater(fullPath)
	return safepath.WrapErrno("change", fullPath, safepath.ExplainWrite(dir, name, safepath.SetAccessOf(fd, a)))
}
