package doctor

import (
	"context"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/images"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/sys/diskspace"
)

func (s *Service) engineName() string {
	if s.Shared() {
		return "PostgreSQL"
	}
	return "SQLite"
}

func (s *Service) checkDatabase(ctx context.Context) (api.DoctorCheck, error) {
	next := "check the disk of the database file, and that no other program has locked or replaced the file; the musterd log has the cause"
	if s.Shared() {
		next = "check that the PostgreSQL server is running, is the primary and has free space; the musterd log has the cause"
	}
	size, err := s.Size(ctx)
	if err != nil {
		s.Log.Warn("cannot read the database's size", "error", err)
		return failedCheck(next, "%s cannot be read", s.engineName()), nil
	}
	if s.IsDiskFull() {
		return failedCheck(makeRoomAdvice, "SQLite's disk is full, so it accepts only logins, revocations and removals of images or packages"), nil
	}
	if err := s.CheckWritable(ctx); err != nil {
		s.Log.Warn("the database does not accept writes", "error", err)
		return failedCheck(next, "%s can be read, but does not accept writes", s.engineName()), nil
	}
	return okCheck("%s, %s, accepts writes", s.engineName(), display.Size(size)), nil
}

// checkDatabaseModule warns if the control plane's own database runs on one of its nodes, but no module
// there has a "database" field. muster refuses to remove the module that runs the database only if the module
// has that field.
func (s *Service) checkDatabaseModule(ctx context.Context) (api.DoctorCheck, error) {
	p, err := s.selfhost.DatabaseProtection(ctx, s.Now())
	switch {
	case err != nil:
		return api.DoctorCheck{}, err
	case p.Module != "":
		return okCheck("module %s runs the database, and is protected", p.Module), nil
	case p.Node != "":
		next := fmt.Sprintf("if a module runs it, add a version with database: {port: %d}, so that muster refuses to remove it", p.Port)
		return warningCheck(next, "PostgreSQL runs on node %s, but no module there declares it, so none is protected", p.Node), nil
	case s.Shared():
		return okCheck("none is protected, because PostgreSQL is not at the address of a node with modules"), nil
	}
	return okCheck("none; the database is a file"), nil
}

func (s *Service) checkSchema(ctx context.Context) (api.DoctorCheck, error) {
	set, err := s.Schema(ctx)
	switch {
	case err != nil:
		return api.DoctorCheck{}, err
	case len(set.Missing) > 0:
		return failedCheck("restart musterd, which applies missing migrations", "the database lacks the migrations %v", set.Missing), nil
	case len(set.Unknown) > 0:
		return failedCheck("upgrade and restart this replica", "a newer musterd has applied the migrations %v", set.Unknown), nil
	}
	return okCheck("version %d", set.Version), nil
}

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

// recentAuditEntries is how many of the newest audit entries checkAuditLog verifies.
const recentAuditEntries = 1000

func (s *Service) checkAuditLog(ctx context.Context) (api.DoctorCheck, error) {
	v, read, err := s.VerifyRecentAudit(ctx, recentAuditEntries)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	if !v.OK {
		return failedCheck("run muster audit verify, and find out who can write to the database", "%s", v.Reason), nil
	}
	return okCheck("the hash chain of the newest %s is intact", api.Count(read, "entry", "entries")), nil
}

func (s *Service) checkRecovery(ctx context.Context) (api.DoctorCheck, error) {
	r, err := s.recovery.LatestRecovery(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	const next = "review the differences with muster admin recovery show"
	if r.Active {
		return failedCheck(next, "in recovery mode since %s UTC: the database went back in time, and machines are not served",
			r.Since.UTC().Format(time.DateTime)), nil
	}
	held, _, err := s.delivery.CountHolds(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	if held > 0 {
		return warningCheck(next, "%s held since the database went back in time", api.Count(held, "node is", "nodes are")), nil
	}
	return okCheck("not in recovery mode"), nil
}

// maxBackupAge allows a daily backup to be missed once.
const maxBackupAge = 2 * day

func (s *Service) checkBackup(ctx context.Context) (api.DoctorCheck, error) {
	at, err := s.LastBackup(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	const next = "run musterd backup on the control plane's host every day"
	switch age := max(s.Now().Sub(at), 0); {
	case at.IsZero():
		return warningCheck(next, "no backup is recorded"), nil
	case clock.IsFuture(at, s.Now()):
		return warningCheck(next, "the age of the last backup is unknown, because it is dated in the future"), nil
	case age > maxBackupAge:
		return warningCheck(next, "the last backup is %s old", formatSpan(age)), nil
	default:
		return okCheck("the last backup is %s old", formatSpan(age)), nil
	}
}

func (s *Service) checkReplicas(ctx context.Context) (api.DoctorCheck, error) {
	all, err := s.replicas.Replicas(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	var findings []api.DoctorCheck
	running := 0
	for _, r := range all {
		switch r.Status {
		case api.ReplicaSilent:
			findings = append(findings, warningCheck("check musterd on that host, and its connection to the database",
				"the replica on %s has not reported since %s UTC", r.Host, r.LastSeen.Format(time.DateTime)))
		case api.ReplicaRunning:
			running++
			if r.Version != api.Build {
				findings = append(findings, warningCheck("upgrade all replicas to the same version",
					"the replica on %s runs %s, and this one %s", r.Host, r.Version, api.Build))
			}
		}
	}
	if running > 1 && !s.Blobs.Shared {
		findings = append(findings, warningCheck(images.ShareBlobsAdvice, "this replica keeps images in its own directory"))
	}
	return summarize(findings, okCheck("%d running", running)), nil
}
