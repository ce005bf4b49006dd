#!/bin/sh
# Creates a user and a least-privilege role for an application, through the Nacos API.
set -euf

usage() {
    cat >&2 <<'END'
Usage: create-user.sh dubbo-provider APPLICATION INTERFACE
       create-user.sh dubbo-consumer APPLICATION INTERFACE PROVIDER_APPLICATION
       create-user.sh spring APPLICATION [CALLED_SERVICE...]

The user is named APPLICATION, and the role app-APPLICATION. Use `spring` for Spring Cloud Gateway too.
Interfaces and services can contain wildcards, as in 'com.example.orders.*'. Running the script again
adds permissions, and leaves the user's password unchanged.

Environment variables:
  ADMIN_PASSWORD  Password of the administrator, `nacos` (required)
  USER_PASSWORD   Password for the new user (required)
  REGISTRY_URL    Defaults to http://localhost:8848
  NAMESPACE       The application's Rollbook namespace; defaults to public
  METADATA_TYPE   The Dubbo provider's dubbo.application.metadata-type; defaults to local
END
    exit 2
}

case "${1:-} $#" in
    "dubbo-provider 3" | "dubbo-consumer 4") ;;
    "spring "*) [ $# -ge 2 ] || usage ;;
    *) usage ;;
esac
kind=$1 app=$2
shift 2
: "${ADMIN_PASSWORD:?must be set}" "${USER_PASSWORD:?must be set}"
: "${REGISTRY_URL:=http://localhost:8848}" "${NAMESPACE:=public}" "${METADATA_TYPE:=local}"

# post PATH NAME=VALUE... sends a form. curl reads it from standard input, so that `ps` shows no passwords.
post() {
    path=$1
    shift
    response=$(
        printf '%s\n' "$@" | sed 's/[\\"]/\\&/g; s/.*/data-urlencode = "&"/' |
            curl --silent --show-error --config - --write-out ' %{http_code}' "${REGISTRY_URL%/}/nacos/v1/auth/$path"
    )
    case $response in
        *" 200" | *"already exist"* | *"already bound"*) ;;
        *) echo "POST $path failed with status ${response##* }: ${response% *}" >&2 && exit 1 ;;
    esac
}

# allow ACTION GROUP:TYPE/NAME
allow() {
    post permissions "$token" "role=app-$app" "action=$1" "resource=$NAMESPACE:$2"
}

allow_dubbo() {
    # Dubbo checks its connections by reading these two names, which do not exist.
    allow r "Dubbo-Nacos-Test:config/Dubbo-Nacos-Test"
    allow r "DEFAULT_GROUP:naming/Dubbo-Nacos-Test"
    # Global settings, the application's settings, and the rules for the application and the interface.
    allow r "dubbo:config/dubbo.*"
    allow r "$app:config/dubbo.properties"
    allow r "DUBBO_SERVICEDISCOVERY_MIGRATION:config/$app.migration"
    allow r "dubbo:config/$app.*"
    allow r "dubbo:config/$1:*"
}

post login username=nacos "password=$ADMIN_PASSWORD"
token=accessToken=$(printf '%s' "$response" | sed 's/.*"accessToken": *"\([^"]*\)".*/\1/')
post users "$token" "username=$app" "password=$USER_PASSWORD"
post roles "$token" "role=app-$app" "username=$app"

case $kind in
    dubbo-provider)
        allow_dubbo "$1"
        allow rw "DEFAULT_GROUP:naming/$app"           # application-level discovery
        allow rw "DEFAULT_GROUP:naming/providers:$1:*" # interface-level discovery
        allow rw "mapping:config/$1"                   # the applications that provide the interface
        allow w "dubbo:config/$1:*:provider:$app"      # the interface's definition
        # Remote metadata is stored in a group that is named after its hash.
        [ "$METADATA_TYPE" != remote ] || allow rw "*:config/$app"
        ;;
    dubbo-consumer)
        allow_dubbo "$1"
        allow r "DEFAULT_GROUP:naming/$2"
        allow r "DEFAULT_GROUP:naming/providers:$1:*"
        allow r "mapping:config/$1"
        allow r "dubbo:config/$2.*" # the provider's routing rules
        [ "$METADATA_TYPE" != remote ] || allow r "*:config/$2"
        ;;
    spring)
        allow rw "DEFAULT_GROUP:naming/$app"
        allow r "DEFAULT_GROUP:config/$app.*"
        for service; do
            allow r "DEFAULT_GROUP:naming/$service"
        done
        ;;
esac
echo "Granted the role app-$app to the user $app."
