package booter

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/image"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/ctxtime"
)

// An imageStager downloads the images that the policy, boot records and rollouts reference.
// An image is served only after it is complete and its digests are verified. The exception
// is a cloud image: the manifest is enough to tell an installed machine to boot from its local
// disk, so the image's large disk file is fetched and verified only for an install.
type imageStager struct {
	dir      string       // manifest directory; files are named by digest
	blobs    *image.Blobs // opened by Booter.Run
	control  api.BooterService
	machines *Directory
	log      *slog.Logger
	changed  func()               // called when the result of status may have changed
	used     map[string]time.Time // when each staged image was last referenced; only run uses it
	repair   chan struct{}        // signals run that an image was found to be damaged

	mu     sync.RWMutex
	images map[string]*api.Image // by manifest digest
	disks  map[string]bool       // cloud images whose file is verified, by manifest digest
	errs   map[string]string     // staging errors, by manifest digest
	// damaged holds the staged images that have lost a file, by manifest digest. They stay staged
	// during the repair, because many machines can boot without that file.
	damaged map[string]bool
}

func newImageStager(dir string, control api.BooterService, d *Directory, log *slog.Logger, changed func()) *imageStager {
	return &imageStager{dir: dir, control: control, machines: d, log: log, changed: changed, used: map[string]time.Time{},
		images: map[string]*api.Image{}, disks: map[string]bool{}, errs: map[string]string{},
		damaged: map[string]bool{}, repair: make(chan struct{}, 1)}
}

// lookup returns the downloaded and verified image with the given manifest digest, or nil. It must
// be fast, because it is called for every boot request.
func (s *imageStager) lookup(digest string) *api.Image {
	s.mu.RLock()
	i := s.images[digest]
	s.mu.RUnlock()
	return i
}

// isInstallable reports whether the disk file of a cloud image has been downloaded and verified.
func (s *imageStager) isInstallable(digest string) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.disks[digest]
}

// open opens a file of a staged image. If the file is gone or has the wrong size, open fails
// and has it fetched again.
func (s *imageStager) open(f api.ImageFile) (*os.File, error) {
	blob, err := s.blobs.Open(f.Digest)
	if errors.Is(err, fs.ErrNotExist) {
		s.markDamaged(f)
	}
	if err != nil {
		return nil, err
	}
	if info, err := blob.Stat(); err == nil && info.Size() != f.Size {
		blob.Close()
		s.markDamaged(f)
		return nil, fmt.Errorf("%s has %d bytes instead of %d", blob.Name(), info.Size(), f.Size)
	}
	return blob, nil
}

// markDamaged makes run repair the staged images that contain f.
func (s *imageStager) markDamaged(f api.ImageFile) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for digest, i := range s.images {
		hasFile := slices.ContainsFunc(image.Files(*i), func(other api.ImageFile) bool { return other.Digest == f.Digest })
		if hasFile && !s.damaged[digest] {
			s.damaged[digest] = true
			trySignal(s.repair)
		}
	}
}

// status returns the digests of the staged images and the current staging errors.
func (s *imageStager) status() (staged []string, errs map[string]string) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return slices.Sorted(maps.Keys(s.images)), maps.Clone(s.errs)
}

// stagePause is the minimum interval between checks for missing images.
const stagePause = 100 * time.Millisecond

// run loads the images that the previous booter process downloaded, then fetches
// missing ones as the boot records and policy change. It fetches one at a time, because
// booting machines share the network.
func (s *imageStager) run(ctx context.Context) error {
	if err := os.MkdirAll(s.dir, 0o755); err != nil {
		return err
	}
	if err := s.load(); err != nil {
		return err
	}
	failed := 0 // consecutive passes in which a download failed
	for {
		changed := s.machines.Changed()
		// Delete before downloading, because a download may need the space.
		if err := s.deleteUnused(); err != nil {
			s.log.Error("cannot delete an unused image", "error", err)
		}
		allStaged := true
		for _, ref := range s.missingImages() {
			if !s.stageImage(ctx, ref) {
				allStaged = false
			}
		}
		if allStaged {
			failed = 0
		} else {
			failed++
		}
		s.awaitChangeOrRetry(ctx, changed, failed)
		if ctxtime.Sleep(ctx, stagePause) != nil {
			return nil
		}
	}
}

// awaitChangeOrRetry waits for a change to the boot records or policy, for a damaged image or, after a failure,
// for the backoff delay. failedPasses counts the consecutive passes that have failed.
func (s *imageStager) awaitChangeOrRetry(ctx context.Context, changed <-chan struct{}, failedPasses int) {
	var retryDue <-chan time.Time
	if failedPasses > 0 {
		retryDue = time.After(retryDelay(failedPasses - 1))
	}
	select {
	case <-ctx.Done():
	case <-retryDue:
	case <-changed:
	case <-s.repair:
	}
}

// load verifies and loads the manifests on disk. It removes corrupt images, which are
// fetched again if needed.
func (s *imageStager) load() error {
	files, err := os.ReadDir(s.dir)
	if err != nil {
		return err
	}
	for _, f := range files {
		name, ok := strings.CutSuffix(f.Name(), ".json")
		if !ok {
			continue
		}
		if err := s.loadImage("sha256:" + name); err != nil {
			s.log.Error("staged image is corrupt; it will be fetched again if needed", "digest", name, "error", err)
			os.Remove(filepath.Join(s.dir, f.Name()))
		} else if info, err := f.Info(); err == nil {
			s.used["sha256:"+name] = info.ModTime()
		}
	}
	return nil
}

// keptImages is the number of unreferenced images that stay, so that a rollback needs no download.
const keptImages = 3

// deleteUnused deletes the images that nothing references, except the keptImages most recently used.
func (s *imageStager) deleteUnused() error {
	if !s.machines.Live() {
		return nil // the cached records may be out of date, and miss an image that is in use
	}
	wanted, now := s.machines.referencedImages(), time.Now()
	for digest := range wanted {
		s.used[digest] = now
	}
	maps.DeleteFunc(s.used, func(digest string, _ time.Time) bool { return s.lookup(digest) == nil })
	staged, _ := s.status()
	unused := slices.DeleteFunc(staged, func(digest string) bool {
		_, isWanted := wanted[digest]
		return isWanted
	})
	if len(unused) <= keptImages {
		return nil
	}

	slices.SortFunc(unused, func(a, b string) int { return s.used[b].Compare(s.used[a]) }) // most recent first
	defer s.changed()
	for _, digest := range unused[keptImages:] {
		if err := os.Remove(s.manifestPath(digest)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		s.mu.Lock()
		delete(s.images, digest)
		delete(s.disks, digest)
		s.mu.Unlock()
		s.log.Info("unused image deleted", "digest", digest)
	}

	// Images can share files, so delete only the files that no remaining image has.
	needed := map[string]bool{}
	for _, i := range s.images { // needs no lock, because only this goroutine changes the map
		for _, f := range image.Files(*i) {
			needed[f.Digest] = true
		}
	}
	return s.blobs.Sweep(func(digest string) bool { return needed[digest] })
}

// loadImage verifies an image that is already on disk, and marks it as staged.
func (s *imageStager) loadImage(digest string) error {
	raw, err := os.ReadFile(s.manifestPath(digest))
	if err != nil {
		return err
	}
	var i api.Image
	if err := json.Unmarshal(raw, &i); err != nil {
		return err
	}
	if err := verifyManifest(&i, digest); err != nil {
		return err
	}
	if i.Kind != api.CloudImage {
		if err := s.checkFiles(i); err != nil {
			return err
		}
	}
	s.markStaged(digest, &i)
	return nil
}

// checkFiles verifies the files of an image, and removes those that are corrupt.
func (s *imageStager) checkFiles(i api.Image) (all error) {
	for _, f := range image.Files(i) {
		err := s.blobs.Check(f.Digest)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			err = errors.Join(err, s.blobs.Remove(f.Digest))
		}
		all = errors.Join(all, err)
	}
	return all
}

func (s *imageStager) manifestPath(digest string) string {
	return filepath.Join(s.dir, strings.TrimPrefix(digest, "sha256:")+".json")
}

// verifyManifest checks that manifest i is valid and has the given digest, and then sets i.Digest.
func verifyManifest(i *api.Image, digest string) error {
	if err := image.Verify(*i); err != nil {
		return err
	}
	if got := image.Digest(*i); got != digest {
		return fmt.Errorf("the manifest has a different digest, %s", got)
	}
	i.Digest = digest
	return nil
}

func (s *imageStager) markStaged(digest string, i *api.Image) {
	s.mu.Lock()
	s.images[digest] = i
	delete(s.errs, digest)
	delete(s.damaged, digest)
	s.mu.Unlock()
	s.changed()
}

// missingImages returns the referenced images that are damaged or not staged, followed by the cloud images
// whose file an install waits for. It also clears the errors of all other images.
func (s *imageStager) missingImages() []api.ImageRef {
	wanted, installs := s.machines.referencedImages(), s.machines.Installs()
	s.mu.Lock()
	defer s.mu.Unlock()
	var refs, disks []api.ImageRef
	for _, d := range slices.Sorted(maps.Keys(wanted)) {
		if s.images[d] == nil || s.damaged[d] {
			refs = append(refs, api.ImageRef{Name: wanted[d], Digest: d})
		}
	}
	for _, in := range installs {
		if r := in.CloudImage; r.Digest != "" && !s.disks[r.Digest] && !slices.Contains(disks, r) {
			disks = append(disks, r)
		}
	}
	refs = append(refs, disks...)
	maps.DeleteFunc(s.errs, func(digest, _ string) bool {
		return !slices.ContainsFunc(refs, func(r api.ImageRef) bool { return r.Digest == digest })
	})
	return refs
}

// stageImage downloads and verifies one image. It returns false if the attempt failed and should be
// retried.
func (s *imageStager) stageImage(ctx context.Context, ref api.ImageRef) bool {
	began := time.Now()
	bytes, err := s.downloadImage(ctx, ref.Digest)
	if err == nil {
		s.log.Info("image staged", "image", ref.Name, "digest", ref.Digest, "fetched_bytes", bytes, "seconds", time.Since(began).Seconds())
		return true
	}
	if ctx.Err() != nil {
		return false
	}
	text := fmt.Sprintf("cannot stage image %s (%s): %v", ref.Name, ref.Digest, err)
	s.mu.Lock()
	changed := s.errs[ref.Digest] != text
	s.errs[ref.Digest] = text
	s.mu.Unlock()
	if changed {
		s.log.Error("cannot stage image; retrying", "image", ref.Name, "digest", ref.Digest, "error", err)
		s.changed()
	}
	return false
}

// downloadImage fetches the manifest and the missing blobs, so an interrupted download
// resumes at the incomplete blob. For a cloud image, the first call fetches the manifest, and
// the second the file.
func (s *imageStager) downloadImage(ctx context.Context, digest string) (bytes int64, err error) {
	if !image.ValidDigest(digest) {
		return 0, fmt.Errorf("%q is not a digest", digest)
	}
	if staged := s.lookup(digest); staged != nil {
		return s.downloadDisk(ctx, staged)
	}
	i, err := s.control.ImageByDigest(ctx, digest)
	if err != nil {
		return 0, err
	}
	if err := verifyManifest(&i, digest); err != nil {
		return 0, err
	}
	if i.Kind != api.CloudImage {
		if bytes, err = s.downloadFiles(ctx, i); err != nil {
			return bytes, err
		}
	}
	raw, err := json.Marshal(i)
	if err != nil {
		return bytes, err
	}
	if err := atomicfile.Replace(s.manifestPath(digest), raw, 0o600); err != nil {
		return bytes, err
	}
	s.used[digest] = time.Now()
	s.markStaged(digest, &i)
	return bytes, nil
}

// downloadDisk fetches and verifies the files of an image whose manifest is already staged: the disk
// of a cloud image, or what a damaged image has lost. It returns the number of bytes fetched.
func (s *imageStager) downloadDisk(ctx context.Context, i *api.Image) (bytes int64, err error) {
	if bytes, err = s.downloadFiles(ctx, *i); err != nil {
		return bytes, err
	}
	s.mu.Lock()
	s.disks[i.Digest] = true
	s.mu.Unlock()
	s.markStaged(i.Digest, i)
	return bytes, nil
}

// downloadFiles fetches the files of an image that are missing or corrupt, and returns their size in bytes.
func (s *imageStager) downloadFiles(ctx context.Context, i api.Image) (bytes int64, err error) {
	_ = s.checkFiles(i) // this removes corrupt files, so that they are downloaded again
	for _, f := range s.blobs.Missing(i) {
		if err := s.downloadBlob(ctx, f); err != nil {
			return bytes, fmt.Errorf("%s: %w", f.Role, err)
		}
		bytes += f.Size
	}
	return bytes, nil
}

func (s *imageStager) downloadBlob(ctx context.Context, f api.ImageFile) error {
	r, err := s.control.Blob(ctx, f.Digest)
	if err != nil {
		return err
	}
	defer r.Close()
	return s.blobs.Put(f.Digest, f.Size, r)
}

// referencedImages returns the names of the images that the boot policy, the boot records
// and rollouts reference, by digest.
func (d *Directory) referencedImages() map[string]string {
	d.mu.RLock()
	defer d.mu.RUnlock()
	names := map[string]string{}
	add := func(r *api.ImageRef) {
		if r != nil && r.Digest != "" {
			names[r.Digest] = r.Name
		}
	}
	add(d.policy.EnrollmentImage)
	add(d.policy.RescueImage)
	for _, r := range d.machines {
		add(r.AssignedImage)
	}
	for _, in := range d.installs {
		add(&in.CloudImage)
	}
	for _, r := range d.prefetch {
		add(&r)
	}
	return names
}
