-- A Nacos database with one configuration. A real dump has more columns and tables.
CREATE DATABASE nacos;
USE nacos;

CREATE TABLE config_info (
  id bigint NOT NULL AUTO_INCREMENT PRIMARY KEY,
  data_id varchar(255) NOT NULL,
  group_id varchar(128),
  tenant_id varchar(128) DEFAULT '',
  content longtext NOT NULL,
  type varchar(64)
);

INSERT INTO config_info (data_id, group_id, content, type)
VALUES ('orders.yaml', 'DEFAULT_GROUP', 'greeting: hello', 'yaml');
