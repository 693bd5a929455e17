package provider

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/xml"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"strings"

	"github.com/minio/minio-go/v7/pkg/s3utils"
	"github.com/minio/minio-go/v7/pkg/signer"

	"muster.internal/api"
	"muster.internal/internal/control/egress"
)

// s3 is the Provider for S3-compatible stores. It creates a user and an access key for each Role through
// the IAM API, and adds the user to the existing IAM group that Role.MemberOf names.
type s3 struct {
	httpURL
	region string
	iam    *url.URL
	sender *egress.Sender
}

const defaultRegion = "us-east-1"

var (
	regionName = regexp.MustCompile(`^[\w-]{1,63}$`)
	// keyText matches an acceptable access key or secret key. Keys end up in files on nodes, so a store must
	// not be able to put arbitrary text, such as line breaks, into them.
	keyText = regexp.MustCompile(`^[\w+/=.-]{1,256}$`)
)

func parseS3(text string) (Location, error) {
	u, err := parseHTTPURL(api.ProviderS3, text, "region", "iam")
	if err != nil {
		return nil, err
	}
	s := s3{httpURL: u, region: cmp.Or(u.query.Get("region"), defaultRegion)}
	if s3utils.CheckValidBucketName(u.path) != nil || !regionName.MatchString(s.region) {
		return nil, errors.New("has an invalid name of a bucket or region")
	}
	errIAM := errors.New("must have the parameter iam in the form http[s]://HOST[:PORT]")
	if s.iam, err = egress.ParseURL(cmp.Or(u.query.Get("iam"), u.origin())); err != nil {
		return nil, errIAM
	}
	if s.iam.User != nil || strings.Trim(s.iam.Path, "/") != "" {
		return nil, errIAM
	}
	return s, nil
}

func (s s3) open(sender *egress.Sender) Provider { s.sender = sender; return s }

// Address implements Location.
func (s s3) Address() string { return s.host + "/" + s.path }

// Values implements Location.
func (s s3) Values(r Role) map[string]string {
	id, secret, _ := strings.Cut(r.Secret, ":")
	return map[string]string{"access_key": id, "secret_key": secret, "endpoint": s.origin(), "region": s.region, "bucket": s.path}
}

// send signs a request with Signature Version 4 and sends it. id and secret are the access key and the secret
// key. It returns the status and the body of the response.
func (s s3) send(ctx context.Context, method, target, body, service, region, id, secret string) (int, []byte, error) {
	req, err := http.NewRequestWithContext(ctx, method, target, strings.NewReader(body))
	if err != nil {
		return 0, nil, errURLForm(api.ProviderS3)
	}
	sum := sha256.Sum256([]byte(body))
	req.Header.Set("X-Amz-Content-Sha256", hex.EncodeToString(sum[:]))
	if body != "" {
		req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	}
	return s.sender.Do(signer.SignV4WithServiceType(*req, id, secret, "", region, service))
}

// An iamResponse has the fields that muster reads from the responses to any IAM action.
type iamResponse struct {
	XMLName   xml.Name
	Code      string   `xml:"Error>Code"`
	S3Code    string   `xml:"Code"` // SeaweedFS uses S3's format for failed authentication at the IAM API too
	KeyID     string   `xml:"CreateAccessKeyResult>AccessKey>AccessKeyId"`
	SecretKey string   `xml:"CreateAccessKeyResult>AccessKey>SecretAccessKey"`
	Keys      []string `xml:"ListAccessKeysResult>AccessKeyMetadata>member>AccessKeyId"`
	Groups    []string `xml:"ListGroupsForUserResult>Groups>member>GroupName"`
}

var (
	errNoEntity       = errors.New("the user, group or key does not exist")
	errEntityExists   = errors.New("the user already exists")
	errDeleteConflict = errors.New("the user has policies or other credentials that muster did not give it; remove them")
	errUnknownKey     = errors.New("the store does not know the provider's access key")

	// iamErrors describes the error codes. No text from a response is shown, because it
	// could echo the credential.
	iamErrors = map[string]error{
		"NoSuchEntity":          errNoEntity,
		"EntityAlreadyExists":   errEntityExists,
		"DeleteConflict":        errDeleteConflict,
		"InvalidAccessKeyId":    errUnknownKey,
		"InvalidClientTokenId":  errUnknownKey,
		"SignatureDoesNotMatch": errors.New("the provider's secret key or region is wrong"),
		"RequestTimeTooSkewed":  errors.New("the clocks of musterd and the store differ"),
		"LimitExceeded":         errors.New("a quota of the store is exhausted"),
		"AccessDenied": errors.New("the provider's credential lacks this permission, " +
			"or the store's IAM API is read-only (SeaweedFS needs -s3.iam.readOnly=false)"),
	}
)

// call performs an IAM action for a user. parameters are pairs of names and values.
func (s s3) call(ctx context.Context, action, user string, parameters ...string) (r iamResponse, err error) {
	form := url.Values{"Action": {action}, "Version": {"2010-05-08"}}
	if user != "" {
		form.Set("UserName", user)
	}
	for i := 0; i < len(parameters); i += 2 {
		form.Set(parameters[i], parameters[i+1])
	}
	region := s.region
	if s.iam.Host == "iam.amazonaws.com" { // one endpoint serves all regions
		region = defaultRegion
	}
	status, text, err := s.send(ctx, http.MethodPost, s.iam.Scheme+"://"+s.iam.Host+"/", form.Encode(), "iam", region, s.user, s.password)
	if err != nil {
		return r, err
	}
	parsed := xml.Unmarshal(text, &r) == nil
	switch known := iamErrors[cmp.Or(r.Code, r.S3Code)]; {
	case status == http.StatusOK && parsed && r.XMLName.Local == action+"Response":
		return r, nil
	case status/100 == 4 && known != nil:
		err = known
	case status/100 == 3, status/100 == 5 && status != http.StatusNotImplemented:
		err = unexpectedStatus(s.iam.Host, status)
	default:
		err = fmt.Errorf("%w; it does not seem to implement the IAM API", unexpectedStatus(s.iam.Host, status))
	}
	return iamResponse{}, fmt.Errorf("iam:%s: %w", action, err)
}

// ignore returns err, or nil if err is or wraps the first argument.
func ignore(harmless, err error) error {
	if errors.Is(err, harmless) {
		return nil
	}
	return err
}

// Check implements Provider. It tries each IAM action on a user that does not exist, which shows
// whether the action is permitted. It tries CreateUser last, once it knows that it can delete the user again.
func (s s3) Check(ctx context.Context, roles []string) error {
	probe := probeName()
	// Try a made-up key first. Revoke relies on the store's refusal of unknown keys to confirm its work.
	refused, err := s.refuses(ctx, probe+":"+probe)
	if err != nil {
		return err
	}
	if !refused {
		return fmt.Errorf("%s does not answer an unknown access key with InvalidAccessKeyId, "+
			"so no revocation could be confirmed; check the port, and enable authentication", s.host)
	}

	// Each call is an action followed by its parameters.
	calls := [][]string{
		{"GetUser"},
		{"ListAccessKeys"},
		{"ListGroupsForUser"},
		{"CreateAccessKey"},
		{"DeleteAccessKey", "AccessKeyId", "AKIA0000000000000000"},
		{"DeleteUser"},
	}
	for _, role := range roles {
		calls = append(calls, []string{"AddUserToGroup", "GroupName", role}, []string{"RemoveUserFromGroup", "GroupName", role})
	}
	for _, c := range calls {
		if _, err := s.call(ctx, c[0], probe, c[1:]...); ignore(errNoEntity, err) != nil {
			return err
		}
	}
	for _, role := range roles {
		if _, err := s.call(ctx, "GetGroup", "", "GroupName", role, "MaxItems", "1"); errors.Is(err, errNoEntity) {
			return fmt.Errorf("role %q is not a group at the store; create the group and attach a policy to it", role)
		} else if err != nil {
			return err
		}
	}
	if _, err := s.call(ctx, "CreateUser", probe); err != nil {
		return err
	}
	_, err = s.call(ctx, "DeleteUser", probe)
	return err
}

// Exists implements Provider.
func (s s3) Exists(ctx context.Context, name string) (bool, error) {
	_, err := s.call(ctx, "GetUser", name)
	return err == nil, ignore(errNoEntity, err)
}

// Create implements Provider. The store chooses the key and shows it only once, so Create
// deletes the keys of earlier attempts.
func (s s3) Create(ctx context.Context, r Role, stillWanted func(context.Context) error) (string, error) {
	if _, err := s.call(ctx, "CreateUser", r.Name); ignore(errEntityExists, err) != nil {
		return "", err
	}
	earlier, err := s.call(ctx, "ListAccessKeys", r.Name)
	if err != nil {
		return "", err
	}
	// If stillWanted succeeds, no other call of Create has finished or overtaken this one. No node has then
	// received any of the keys that were just listed, so it is safe to delete them.
	if err := stillWanted(ctx); err != nil {
		return "", err
	}
	if err := s.deleteKeys(ctx, r.Name, earlier.Keys); err != nil {
		return "", err
	}
	if _, err := s.call(ctx, "AddUserToGroup", r.Name, "GroupName", r.MemberOf); err != nil {
		return "", err
	}
	key, err := s.call(ctx, "CreateAccessKey", r.Name)
	if err != nil {
		return "", err
	}
	if !keyText.MatchString(key.KeyID) || !keyText.MatchString(key.SecretKey) {
		return "", fmt.Errorf("iam:CreateAccessKey: %s returned no usable key", s.iam.Host)
	}
	return key.KeyID + ":" + key.SecretKey, nil
}

func (s s3) deleteKeys(ctx context.Context, user string, ids []string) error {
	for _, id := range ids {
		if _, err := s.call(ctx, "DeleteAccessKey", user, "AccessKeyId", id); ignore(errNoEntity, err) != nil {
			return err
		}
	}
	return nil
}

// Revoke implements Provider. It deletes the user with all its keys, including those that the node
// created itself. The store authenticates every request, so this also ends the use of open connections
// and presigned URLs. A request that the store has already accepted runs to its end.
func (s s3) Revoke(ctx context.Context, r Role) error {
	if err := s.deleteUser(ctx, r.Name); ignore(errNoEntity, err) != nil {
		return err
	}
	timeout := fmt.Errorf("user %s is deleted, but %s still has the user or accepts its key", r.Name, s.host)
	return poll(ctx, timeout, func() (bool, error) {
		exists, err := s.Exists(ctx, r.Name)
		if err != nil {
			return false, err
		}
		if exists {
			return false, nil
		}
		if !strings.Contains(r.Secret, ":") {
			return true, nil // muster does not have the node's key, and so cannot test it
		}
		return s.refuses(ctx, r.Secret)
	})
}

// deleteUser deletes a user. It first tries to do so directly, because some stores delete a user's
// keys together with the user, and a node may have created more keys than can be listed. Only if that
// fails does it remove the user's keys and groups one by one, and try again.
func (s s3) deleteUser(ctx context.Context, user string) error {
	if _, err := s.call(ctx, "DeleteUser", user); ignore(errNoEntity, err) == nil {
		return nil
	}
	if err := s.removeAccess(ctx, user); err != nil {
		return err
	}
	_, err := s.call(ctx, "DeleteUser", user)
	return err
}

// removeAccess deletes a user's keys and removes it from its groups.
func (s s3) removeAccess(ctx context.Context, user string) error {
	list, err := s.call(ctx, "ListAccessKeys", user)
	if err != nil {
		return err
	}
	if err := s.deleteKeys(ctx, user, list.Keys); err != nil {
		return err
	}
	if list, err = s.call(ctx, "ListGroupsForUser", user); err != nil {
		return err
	}
	for _, group := range list.Groups {
		if _, err := s.call(ctx, "RemoveUserFromGroup", user, "GroupName", group); ignore(errNoEntity, err) != nil {
			return err
		}
	}
	return nil
}

// refuses reports whether the S3 endpoint that nodes use refuses key, which is ACCESS_KEY:SECRET_KEY, as
// unknown. That endpoint may learn of a deletion later than the IAM API. AccessDenied does not count as a
// refusal, because a valid key gets that too if its policy does not allow listing the bucket.
func (s s3) refuses(ctx context.Context, key string) (bool, error) {
	id, secret, _ := strings.Cut(key, ":")
	status, text, err := s.send(ctx, http.MethodGet, s.origin()+"/"+s.path+"?max-keys=1", "", "s3", s.region, id, secret)
	if err != nil {
		return false, err
	}
	if status != http.StatusOK && status/100 != 4 {
		return false, unexpectedStatus(s.host, status)
	}
	var r iamResponse
	return status == http.StatusForbidden && xml.Unmarshal(text, &r) == nil && iamErrors[r.S3Code] == errUnknownKey, nil
}
