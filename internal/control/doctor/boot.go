package doctor

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/blob"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/status"
	"muster.internal/internal/image"
)

func (s *Service) checkBooters(ctx context.Context) (api.DoctorCheck, error) {
	booters, err := s.netboot.Booters(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	if len(booters) == 0 {
		return okCheck("none; only network boot needs one"), nil
	}
	if s.History.CheckNotRecovering(ctx) != nil {
		return warningCheck("see muster admin recovery show", "unknown, because booters cannot report in recovery mode"), nil
	}
	needed, err := s.images.BootImages(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	var findings []api.DoctorCheck
	for _, b := range booters {
		state := status.OfBooter(&b, s.Now(), api.BooterSilence)
		if state == status.BooterOffline {
			findings = append(findings, failedCheck("read the reason with muster boot booter ls", "booter %s is offline", b.Booter))
			continue
		}
		if state != status.BooterRunning {
			findings = append(findings, failedCheck("start muster-booter and check its log, or remove it with muster boot booter rm",
				"booter %s is %s", b.Booter, state))
			continue
		}
		missingImages := 0
		for digest := range needed {
			if !slices.Contains(b.Staged, digest) {
				missingImages++
			}
		}
		switch {
		case len(b.Errors) > 0:
			findings = append(findings, failedCheck("read them with muster boot booter ls",
				"booter %s reports %s", b.Booter, api.Count(len(b.Errors), "error")))
		case missingImages > 0:
			findings = append(findings, warningCheck("wait for the download, or check the booter's log",
				"booter %s cannot serve %s yet", b.Booter, api.Count(missingImages, "image")))
		}
		if len(b.ConflictingServers()) > 0 {
			findings = append(findings, warningCheck("find it with muster boot booter ls, and disable it or run the booter with --proxy",
				"another DHCP server answers next to booter %s", b.Booter))
		}
	}
	return summarize(findings, okCheck("%d running, with every image in use", len(booters))), nil
}

// checkImages reports images that lack files, and images that are in use but have no manifest.
func (s *Service) checkImages(ctx context.Context) (api.DoctorCheck, error) {
	// An image gets its files first, then its manifest, and is used last. Reading in the reverse order
	// ensures that an image which is being added right now does not look incomplete.
	needed, err := s.images.BootImages(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	manifests, err := s.images.Manifests(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	stored, err := blob.Digests(ctx, s.Blobs.Images)
	if errors.Is(err, blob.ErrUnavailable) {
		s.Log.Warn("cannot list the blobs", "error", err)
		return failedCheck("check the S3 server and --blobs; the musterd log has the cause", "the image storage is unavailable"), nil
	} else if err != nil {
		return api.DoctorCheck{}, err
	}
	var findings []api.DoctorCheck
	inUse := len(needed)
	slices.SortFunc(manifests, func(a, b api.Image) int { return cmp.Compare(a.Name, b.Name) })
	for _, i := range manifests {
		missing := 0
		for _, f := range image.Files(i) {
			if !stored[f.Digest] {
				missing++
			}
		}
		switch {
		case missing > 0 && needed[i.Digest]:
			findings = append(findings, failedCheck(s.images.MissingBlobAdvice(), "image %s is in use and lacks %s", i.Name, api.Count(missing, "file")))
		case missing > 0:
			findings = append(findings, warningCheck(s.images.MissingBlobAdvice(), "the unused image %s lacks %s", i.Name, api.Count(missing, "file")))
		}
		delete(needed, i.Digest)
	}
	// The digests that are left in needed have no manifest.
	for _, digest := range slices.Sorted(maps.Keys(needed)) {
		findings = append(findings, failedCheck("add it with muster image add, or assign another image",
			"image %s is in use but unknown", display.ShortDigest(digest)))
	}
	return summarize(findings, okCheck("%d stored, %d in use, no file missing", len(manifests), inUse)), nil
}
