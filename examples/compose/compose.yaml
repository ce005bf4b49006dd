# Runs Rollbook in place of Nacos and its MySQL, for development and tests. From the repository's root:
#
#   docker build --target standalone -t rollbook/standalone .
#   docker compose -f examples/compose/compose.yaml up --wait
#
# The console is then at http://localhost:8848. See docs/guides/containers.md.
services:
  nacos:
    image: rollbook/standalone
    pull_policy: never
    ports:
      # Logins are off, so keep other machines from reaching these ports.
      - 127.0.0.1:8848:8848
      - 127.0.0.1:9848:9848
    volumes:
      - data:/home/nacos/data
      # The first start imports the configurations in nacos.sql, and ignores shop.sql.
      - ./sql:/home/nacos/import:ro

volumes:
  data:
