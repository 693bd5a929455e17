package doctor

import (
	"context"
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/sys/diskspace"
)

const (
	criticalFreeBytes = 16e6  // with less free space, checkDiskSpace fails
	typicalImageBytes = 250e6 // with less free space beyond diskspace.Usage.Reserve, checkDiskSpace warns

	makeRoomAdvice = "enlarge the file system, delete other programs' files, or remove unused images with muster image rm"
)

func (s *Service) checkDiskSpace(context.Context) (api.DoctorCheck, error) {
	disk, err := s.FullestDisk()
	if err != nil {
		return failedCheck("check that it is mounted", "%v", err), nil
	}
	return judgeFreeSpace(disk), nil
}

func judgeFreeSpace(disk diskspace.Usage) api.DoctorCheck {
	free := display.Size(disk.Free) + " free in " + disk.Dir
	low := fmt.Sprintf("only %s; images, packages and archives are refused below %s", free, display.Size(disk.Reserve()))
	switch {
	case !disk.IsKnown():
		return warningCheck("watch its free space by other means", "unchecked: the file system of %s reports no size", disk.Dir)
	case disk.Free < min(criticalFreeBytes, disk.Reserve()):
		return failedCheck(makeRoomAdvice, "%s", low)
	case disk.Spare() < min(typicalImageBytes, disk.Reserve()):
		return warningCheck(makeRoomAdvice, "%s", low)
	}
	return okCheck("%s", free)
}
