package doctor

import (
	"context"
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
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
	_, isRotating, err := s.MasterKeyState(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	if isRotating {
		const finish = "keep both keys; if the rotation was interrupted, repeat musterd rotate-master-key or muster admin master-key rotate"
		return warningCheck(finish, "a rotation of the master key is unfinished, so some values still need the previous key"), nil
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
