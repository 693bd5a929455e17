-- Lets the owner of this database, @OWNER@, create and disable logins that act as that owner. The
-- functions run as the administrator who installs them, so that replicas need neither CREATEROLE
-- nor a shared credential.
GRANT pg_signal_backend, pg_read_all_stats TO @OWNER@;
CREATE SCHEMA IF NOT EXISTS muster_logins;
GRANT USAGE ON SCHEMA muster_logins TO @OWNER@;

-- A null verifier disables the login.
CREATE OR REPLACE FUNCTION muster_logins.set_login(login name, verifier text) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    owner name := (SELECT pg_get_userbyid(datdba) FROM pg_database WHERE datname = current_database());
    existing oid := (SELECT oid FROM pg_roles WHERE rolname = login);
BEGIN
    IF login !~ '^muster_replica_[a-z0-9]+$' OR existing IS NOT NULL AND NOT EXISTS (
        SELECT FROM pg_auth_members WHERE member = existing AND pg_get_userbyid(roleid) = owner
    ) THEN
        RAISE EXCEPTION '% is not a login of this control plane', login;
    END IF;
    IF verifier IS NOT NULL AND existing IS NULL THEN
        EXECUTE format('CREATE ROLE %I LOGIN PASSWORD %L IN ROLE %I', login, verifier, owner);
    ELSIF verifier IS NOT NULL THEN
        EXECUTE format('ALTER ROLE %I LOGIN PASSWORD %L', login, verifier);
    ELSIF existing IS NOT NULL THEN
        EXECUTE format('ALTER ROLE %I NOLOGIN PASSWORD NULL', login);
    END IF;
END
$$;
REVOKE ALL ON FUNCTION muster_logins.set_login FROM PUBLIC;
GRANT EXECUTE ON FUNCTION muster_logins.set_login TO @OWNER@;
