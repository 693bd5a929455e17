package bmc

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
)

// send makes one attempt at a request, with the password or in a session.
func (d *redfishDriver) send(ctx context.Context, r request) (resp response, err error) {
	header := http.Header{}
	maps.Copy(header, r.header)
	r.header = header
	if d.useSessions {
		return d.sendInSession(ctx, r)
	}
	header.Set("Authorization", "Basic "+base64.StdEncoding.EncodeToString([]byte(d.Username+":"+d.Password)))
	resp, err = d.sendPassword(ctx, r)
	if s := statusOf(err); errors.Is(err, ErrCredentials) && s != nil && !s.offersBasic {
		// The BMC refused the password and does not offer Basic authentication, so it may support only
		// sessions. Use them from now on. If the password is wrong, opening a session is the second refused
		// login, and so reaches MaxRefusedLogins. It is tried at once only for a password that has not
		// worked before.
		d.useSessions = true
		if !d.Confirmed && !isTemporary(err) {
			header.Del("Authorization")
			return d.sendInSession(ctx, r)
		}
	}
	return resp, err
}

// sendPassword sends a request that contains the password. If a login was refused a moment ago, it first
// reads the service root, which needs no password. A BMC that refuses even that is still starting, and
// sending it the password would waste the last attempt that MaxRefusedLogins allows.
func (d *redfishDriver) sendPassword(ctx context.Context, r request) (resp response, err error) {
	err = d.withPassword(ctx, func(justRefused bool) (err error) {
		if justRefused {
			_, err := d.transport.send(ctx, request{method: http.MethodGet, path: rootPath})
			if errors.Is(err, ErrCredentials) {
				return Temporary(fmt.Errorf("%w: it refuses every request, as one does while it starts", errBusy))
			}
			if isTemporary(err) {
				return err
			}
		}
		resp, err = d.transport.send(ctx, r)
		if s := statusOf(err); s != nil {
			s.isLogin = d.useSessions
		}
		return err
	})
	return resp, err
}

func (d *redfishDriver) sendInSession(ctx context.Context, r request) (response, error) {
	if d.token == "" {
		if err := d.openSession(ctx); err != nil {
			return response{}, err
		}
	}
	r.header.Set("X-Auth-Token", d.token)
	resp, err := d.transport.send(ctx, r)
	if errors.Is(err, ErrCredentials) {
		d.closeSession(ctx) // in case the session still exists
		return resp, Temporary(fmt.Errorf("%w: it has ended muster's session (%s)", errBusy, statusOf(err).status()))
	}
	return resp, err
}

// openSession logs in, and sets d.token and d.sessionPath.
func (d *redfishDriver) openSession(ctx context.Context) error {
	resp, err := d.transport.send(ctx, request{method: http.MethodGet, path: rootPath})
	if isTemporary(err) {
		return err
	}
	var root resource
	if err == nil {
		err = d.transport.budget.decode(ctx, resp.body, &root)
	}
	// If the service root could not be read, the standard path for sessions is tried below.
	if err == nil && root.Links.Sessions.Path == "" {
		// The BMC has no sessions, so it refused Basic authentication because of the credentials.
		d.useSessions = false
		return Temporary(fmt.Errorf("%w; check them, and confirm the BMC again", ErrCredentials))
	}
	login := request{
		method: http.MethodPost, path: cmp.Or(root.Links.Sessions.Path, rootPath+"SessionService/Sessions"),
		body: map[string]string{"UserName": d.Username, "Password": d.Password},
	}
	if resp, err = d.sendPassword(ctx, login); err != nil {
		return err
	}

	// Remember the session's path for logging out. Otherwise the BMC would run out of sessions, and
	// muster could no longer power off an expunged machine. The path comes from the Location header or,
	// if that is missing, from the body. Only the path is kept, because the header may have another host
	// name for the BMC.
	var session link
	decode(resp.body, &session)
	if u, err := url.Parse(cmp.Or(resp.header.Get("Location"), session.Path)); err == nil {
		d.sessionPath = u.EscapedPath()
	}
	d.token = resp.header.Get("X-Auth-Token")
	if d.token == "" {
		return errNotRedfish
	}
	return nil
}

// logInAgain repeats the Redfish login after IPMI has refused the same account. A successful login resets
// the account's count of refused logins. Otherwise, if the account may use Redfish but not IPMI, the
// refusals would make muster stop polling the machine's power state. If the login fails, the count stays.
func (d *redfishDriver) logInAgain(ctx context.Context) {
	d.closeSession(ctx)
	d.loggedIn = false
	d.system(ctx) // read the ComputerSystem only to cause a login; the result is not needed
}

func (d *redfishDriver) closeSession(ctx context.Context) error {
	r := request{method: http.MethodDelete, path: d.sessionPath, header: http.Header{"X-Auth-Token": {d.token}}}
	d.sessionPath, d.token = "", ""
	if r.path == "" {
		return nil
	}
	// Retry directly instead of with d.read. That would call the hook BeforeRead, which may poll the
	// power state and so open another session.
	return d.retry(ctx, func(ctx context.Context) error { return errorOf(d.transport.send(ctx, r)) }, mayResend)
}

// fetch reads the resource at path into a struct, and returns the ETag of the response.
func (d *redfishDriver) fetch(ctx context.Context, path string, into any) (etag string, _ error) {
	var resp response
	if err := d.read(ctx, func(ctx context.Context) (err error) {
		resp, err = d.send(ctx, request{method: http.MethodGet, path: path})
		return err
	}); err != nil {
		return "", err
	}
	return resp.header.Get("ETag"), d.transport.budget.decode(ctx, resp.body, into)
}

func (d *redfishDriver) get(ctx context.Context, path string) (*resource, error) {
	r := new(resource)
	etag, err := d.fetch(ctx, path, r)
	if err != nil {
		return nil, err
	}
	r.Path, r.ETag = path, cmp.Or(etag, r.ETag)
	return r, nil
}

// change sends a request that changes something. A BMC that is briefly in the wrong state refuses such a
// request with all kinds of statuses, so a refusal counts as temporary unless the BMC says that the
// request itself is wrong.
func (d *redfishDriver) change(ctx context.Context, r request) error {
	err := d.write(ctx, func(ctx context.Context) error { return errorOf(d.send(ctx, r)) })
	if s := statusOf(err); s != nil && s.mayDependOnState() {
		return Temporary(err)
	}
	return err
}

func (d *redfishDriver) close(ctx context.Context) error {
	defer d.transport.next.CloseIdleConnections()
	// The budget limits the bytes that this connection may receive, and blocks all requests once it is
	// used up. Replace it with a fresh one, so that the session can still be deleted.
	d.transport.budget.end(nil)
	d.transport.budget = sharedPool.newBudget()
	defer d.transport.budget.end(nil)
	if d.ipmi != nil {
		logOut(d.ipmi)
	}
	return d.closeSession(ctx)
}
